use clap::CommandFactory;
use tricorn_cluster::ServerFile;
use tricorn_cluster::protocol::NetworkSettings;

use super::*;

fn settings(text: impl AsRef<[u8]>, line: &str) -> Result<Settings> {
    let dir = tempfile::tempdir().unwrap();
    let file = File { path: dir.path().join("config.yaml"), is_optional: false };
    std::fs::write(&file.path, text).unwrap();
    let arguments = ["tricorn"].into_iter().chain(line.split(' ')).map(OsString::from).collect();
    parse_with(&file, crate::cli::Cli::command(), arguments)
}

/// The values of a flag of the innermost subcommand, joined by `|`.
fn value(settings: &Settings, id: &str) -> String {
    let innermost = std::iter::successors(Some(&settings.matches), |matches| Some(matches.subcommand()?.1)).last().unwrap();
    innermost.get_raw(id).into_iter().flatten().map(|value| value.to_str().unwrap()).collect::<Vec<_>>().join("|")
}

fn get(text: &str, line: &str, id: &str) -> String {
    value(&settings(text, line).unwrap(), id)
}

fn refusal(text: &str, line: &str) -> String {
    settings(text, line).err().expect("a refusal").to_string()
}

#[test]
fn a_file_is_read_as_editors_save_it() {
    let text = "# Zürich\r\nname:\ta\r\ntls-san:\r\n\t- b\r\n\t- c, d\r\n";
    let utf16 = |bytes: fn(u16) -> [u8; 2]| format!("\u{feff}{text}").encode_utf16().flat_map(bytes).collect::<Vec<_>>();
    let latin1 = text.chars().map(|letter| letter as u8).collect();
    for bytes in [text.into(), format!("\u{feff}---\n{text}---\n").into(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes), latin1] {
        let found = settings(&bytes, "server").unwrap();
        assert_eq!([value(&found, "name"), value(&found, "tls_san")], ["a", "b|c|d"], "{bytes:?}");
    }
    for text in ["", "\u{feff}", "---\n", "# name: a\n", "name:\n", "name: ''\n"] {
        assert_eq!(get(text, "server", "name"), "", "{text:?}");
    }
}

#[test]
fn values_are_read_as_yaml_writes_them() {
    for (text, id, expected) in [
        ("name: 1.10", "name", "1.10"),
        ("name: no", "name", "no"),
        ("name:\u{a0}a", "name", "a"),
        ("name: 0x10", "name", "0x10"),
        ("max-pods: 0x10", "max_pods", "16"),
        ("max-pods: 1_000", "max_pods", "1000"),
        ("max-pods: 2.5e+02", "max_pods", "250"),
        ("max-pods: '20'", "max_pods", "20"),
        ("node-label: {a: b, c: 1.0}", "node_label", "a=b|c=1.0"),
        ("node-label:\n- a: b\n- c=d", "node_label", "a=b|c=d"),
        ("kube-reserved: &same [cpu=1]\nsystem-reserved: *same", "system_reserved", "cpu=1"),
    ] {
        assert_eq!(get(text, "agent", id), expected, "{text}");
    }
    for (text, expected) in [("True", "true"), ("yes", "true"), ("'on'", "true"), ("FALSE", "false"), ("no", "false")] {
        let found = settings(format!("cluster-init: {text}\nanonymous-auth: {text}"), "server").unwrap();
        assert_eq!([value(&found, "cluster_init"), value(&found, "anonymous_auth")], [expected; 2], "{text}");
    }
}

#[test]
fn keys_can_be_read_without_a_command_line() {
    let server = [crate::cli::Cli::command().find_subcommand("server").unwrap().clone()];
    let found = read("cluster-init: yes\ntls-san: a, b\nname:\n", &server).unwrap();
    assert_eq!(serde_json::json!(found), serde_json::json!({"cluster-init": ["true"], "tls-san": ["a", "b"]}));
    assert!(read("name: a\nname: b", &server).is_err());
}

#[test]
fn a_mistake_is_named_with_its_file_and_line() {
    for (text, expected) in [
        ("data-dri: /x", "unknown key \"data-dri\": did you mean data-dir?"),
        ("clusterCIDR: x", "did you mean cluster-cidr?"),
        ("node-name: x", "did you mean name?"),
        ("flannel-backend: none", "`tricorn manual config` lists the keys"),
        ("token: swordfish2", "token is also set in line 1"),
        ("purge: true", "pass --purge"),
        ("api-port: many", "invalid value 'many' for '--api-port"),
        ("api-port: 6.000", "invalid value"),
        ("cluster-init: maybe", "expected true or false"),
        ("name: [a, b]", "expected a single value"),
        ("name: “a”", "typographic quotes"),
        ("data-dir: ~/d", "full path"),
        ("name: a: b", "invalid YAML"),
    ] {
        let error = refusal(&format!("token: swordfish\n{text}\n"), "server");
        assert!(error.contains("config.yaml, line 2: ") && error.contains(expected) && !error.contains("swordfish"), "{text}: {error}");
    }
    assert!(refusal("name=a", "server").contains("expected `key: value`"));
    assert!(refusal("name: a\n---\ntoken: b", "server").contains("line 3: a second YAML document"));
    assert!(refusal("runc: /a\ncontainer-runtime-endpoint: /b", "agent").contains("line 1: the argument '--runc"));
}

#[test]
fn a_flag_overrides_its_key_and_those_that_it_excludes() {
    assert_eq!(get("tls-san: [a, b]", "server --tls-san c", "tls_san"), "c");
    assert_eq!(get("token: a", "agent --token-file b", "token"), "");
    assert_eq!(get("runc: /a", "agent --container-runtime-endpoint /b", "runc"), "");
    assert_eq!(get("cluster-init: true", "server --join a", "cluster_init"), "false");
    assert_eq!(get("kubeconfig: a", "member --kubeconfig list list", "kubeconfig"), "list");
}

#[test]
fn a_key_reaches_only_the_commands_for_which_it_means_the_same() {
    let host = "name: a\nserver: [b, c]\ndata-dir: /d\nendpoints: e\nttl: 1h\n";
    assert_eq!(get(host, "kubeconfig", "server"), "");
    assert_eq!(get(host, "kubeconfig --user u", "user_ttl"), "24h");
    assert_eq!(get(host, "token create", "ttl"), "1h");
    assert_eq!(get(host, "member list", "endpoints"), "");
    assert_eq!(get(host, "member list", "server_data_dir"), "/d");
    assert_eq!(get(host, "down --purge", "data_dir"), "./tricorn-data");
    assert_ne!(get(host, "etcd", "data_dir"), "/d");
    for command in ["down", "etcd", "host exec s1 -- ls"] {
        assert_eq!(get("data-dir: /d", command, "data_dir"), "/d", "{command}");
    }
    for command in ["server", "agent", "etcd", "up"] {
        assert_eq!(get("log-format: json", command, "log_format"), "json", "{command}");
    }
}

#[test]
fn a_key_without_effect_is_named() {
    for (text, line, expected) in [
        ("server: a", "server", "server has no effect on this server: it is a setting of `tricorn agent`; did you mean join?"),
        ("tls-san: a", "agent", "tls-san has no effect on this agent: it is a setting of `tricorn server`"),
        ("max-pods: 20", "server", "max-pods has no effect"),
        ("workers: 1", "server", "it is a setting of `tricorn up`"),
        ("token-file: a\ntoken: b", "agent", "token-file has no effect"),
        ("cluster-domain: a\njoin: b", "server --data-dir /nowhere", "takes it from the cluster"),
    ] {
        let unused = settings(text, line).unwrap().unused;
        assert!(unused.len() == 1 && unused[0].contains("config.yaml, line 1: ") && unused[0].contains(expected), "{text}: {unused:?}");
    }
    assert_eq!(settings("name: a\nkubeconfig: b\nttl: 1h", "server").unwrap().unused, [""; 0]);
}

#[test]
fn a_network_that_differs_from_the_existing_one_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let [cluster_cidr, service_cidr, cluster_dns, cluster_domain] = ["10.1.0.0/16", "10.2.0.0/16", "10.2.0.10", "a"].map(str::to_owned);
    let existing = NetworkSettings { cluster_cidr, service_cidr, cluster_dns, cluster_domain };
    ServerFile::new("a", 7, "hash", true, &existing).write(dir.path()).unwrap();
    let text = format!("data-dir: {}\ncluster-cidr: 10.9.0.0/16\nservice-cidr: 10.2.0.0/16", dir.path().display());
    let unused = settings(text, "server --cluster-domain b").unwrap().unused;
    assert_eq!(unused.len(), 2, "{unused:?}");
    assert!(unused[0].contains("line 2: cluster-cidr has no effect: the cluster was created with 10.1.0.0/16"), "{unused:?}");
    assert!(unused[1].starts_with("--cluster-domain has no effect"), "{unused:?}");
}

#[test]
fn a_broken_file_leaves_the_commands_for_repairs_working() {
    let broken = "name: \"a\nnam: b\ndata-dir: /d\n";
    for command in TOLERANT_COMMANDS {
        assert_eq!(settings(broken, command).unwrap().problems.len(), 2, "{command}");
    }
    assert_eq!(settings("output: xml", "version").unwrap().problems.len(), 1);
    let help = settings(broken, "server --help").err().unwrap().downcast::<clap::Error>().unwrap();
    assert_eq!(help.kind(), clap::error::ErrorKind::DisplayHelp);
    let salvaged = Document::parse(broken).entries.pop().unwrap();
    assert_eq!((salvaged.key.as_str(), salvaged.line), ("data-dir", 3));
}
