//! The jumps from the built-in chains to the proxy's chains.

/// A jump: table, built-in chain, and rule.
pub(crate) struct Jump {
    pub(crate) table: &'static str,
    pub(crate) chain: &'static str,
    pub(crate) target: &'static str,
    pub(crate) matches: &'static str,
    /// Whether it is inserted at the start of its chain. Otherwise it is appended.
    pub(crate) first: bool,
}

const fn jump(table: &'static str, chain: &'static str, target: &'static str, matches: &'static str) -> Jump {
    Jump { table, chain, target, matches, first: true }
}

/// All jumps. Those that are inserted end up in the reverse of this order.
pub(crate) fn jumps() -> Vec<Jump> {
    let mut all = vec![
        jump("nat", "PREROUTING", "KUBE-SERVICES", "-m comment --comment \"kubernetes service portals\""),
        jump("nat", "OUTPUT", "KUBE-SERVICES", "-m comment --comment \"kubernetes service portals\""),
        jump("nat", "POSTROUTING", "KUBE-POSTROUTING", "-m comment --comment \"kubernetes postrouting rules\""),
        jump("filter", "INPUT", "KUBE-NODEPORTS", "-m comment --comment \"kubernetes health check service ports\""),
        jump("filter", "FORWARD", "KUBE-FORWARD", "-m comment --comment \"kubernetes forwarding rules\""),
        jump("filter", "INPUT", "KUBE-FIREWALL", ""),
        jump("filter", "OUTPUT", "KUBE-FIREWALL", ""),
    ];
    for (chain, target) in [
        ("FORWARD", "KUBE-SERVICES"),
        ("OUTPUT", "KUBE-SERVICES"),
        ("INPUT", "KUBE-EXTERNAL-SERVICES"),
        ("FORWARD", "KUBE-EXTERNAL-SERVICES"),
        ("INPUT", "KUBE-PROXY-FIREWALL"),
        ("OUTPUT", "KUBE-PROXY-FIREWALL"),
        ("FORWARD", "KUBE-PROXY-FIREWALL"),
    ] {
        all.push(jump("filter", chain, target, new_connection_match(target)));
    }
    all.push(Jump { first: false, ..jump("nat", "POSTROUTING", "TRICORN-POSTROUTING", "") });
    all.push(Jump { first: false, ..jump("filter", "FORWARD", "TRICORN-FORWARD", "") });
    all
}

/// The match for a filter chain that only the first packet of a connection has to pass.
fn new_connection_match(target: &str) -> &'static str {
    match target {
        "KUBE-SERVICES" => "-m conntrack --ctstate NEW -m comment --comment \"kubernetes service portals\"",
        "KUBE-EXTERNAL-SERVICES" => "-m conntrack --ctstate NEW -m comment --comment \"kubernetes externally-visible service portals\"",
        _ => "-m conntrack --ctstate NEW -m comment --comment \"kubernetes load balancer firewall\"",
    }
}

/// The `iptables-restore` input that adds the jumps of `table` that are missing from `saved`. Empty if none is.
pub(crate) fn missing(table: &str, saved: &str) -> String {
    let is_present = |j: &Jump| {
        let (start, end) = (format!("-A {} ", j.chain), format!("-j {}", j.target));
        saved.lines().any(|line| line.starts_with(&start) && line.trim_end().ends_with(&end))
    };
    let lines: Vec<String> = jumps()
        .iter()
        .filter(|j| j.table == table && !is_present(j))
        .map(|j| {
            let verb = if j.first { format!("-I {} 1", j.chain) } else { format!("-A {}", j.chain) };
            format!("{verb} {} -j {}", j.matches, j.target).replace("  ", " ")
        })
        .collect();
    if lines.is_empty() { String::new() } else { format!("*{table}\n{}\nCOMMIT\n", lines.join("\n")) }
}

/// The `iptables-restore` lines that delete the jumps of `table` that are in `saved`.
pub(crate) fn removal(table: &str, saved: &str) -> Vec<String> {
    let all = jumps();
    let is_own_jump = |line: &str| {
        all.iter().any(|j| {
            j.table == table && line.starts_with(&format!("-A {} ", j.chain)) && line.trim_end().ends_with(&format!("-j {}", j.target))
        })
    };
    saved.lines().filter(|line| is_own_jump(line)).map(|line| line.replacen("-A ", "-D ", 1)).collect()
}
