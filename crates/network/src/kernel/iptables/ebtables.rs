//! Rules for the frames that bridges forward or pass to the host, through `ebtables-nft`.

use super::nftables;
use crate::Result;
use crate::kernel::command::Program;

/// `NFPROTO_BRIDGE`.
const BRIDGE_FAMILY: u8 = 7;
const BUILT_IN_CHAINS: [&str; 2] = ["INPUT", "FORWARD"];

/// Atomically replaces `chains` with `rules`, each of which starts with its chain. INPUT and FORWARD jump to the first chain before all else.
pub async fn replace(chains: &[&str], rules: &[String]) -> Result<()> {
    let mut lines: Vec<String> = chains.iter().map(|chain| format!(":{chain} RETURN")).collect();
    lines.extend(delete_jumps(chains).await?);
    lines.extend(chains.first().into_iter().flat_map(|entry| BUILT_IN_CHAINS.map(|from| format!("-I {from} 1 -j {entry}"))));
    lines.extend(rules.iter().map(|rule| format!("-A {rule}")));
    restore(&lines).await
}

/// Removes `chains` and the jumps to them. Needs no program where there are none.
pub async fn cleanup(chains: &[&str]) -> Result<()> {
    let existing = nftables::chains_of(BRIDGE_FAMILY).await.unwrap_or_default();
    let ours: Vec<&str> = chains.iter().copied().filter(|name| existing.iter().any(|chain| chain.name == *name)).collect();
    if ours.is_empty() {
        return Ok(());
    }
    let mut lines = delete_jumps(chains).await?;
    lines.extend(["-F", "-X"].iter().flat_map(|command| ours.iter().map(move |chain| format!("{command} {chain}"))));
    restore(&lines).await
}

/// The rules of `chains`, INPUT and FORWARD, as the kernel prints them.
pub async fn list(chains: &[&str]) -> Result<Vec<String>> {
    let text = program("save").run("read ebtables rules", &[], None).await?;
    let table = text.lines().skip_while(|line| *line != "*filter").skip(1).take_while(|line| !line.starts_with('*'));
    let is_wanted = |rule: &&str| rule.split(' ').next().is_some_and(|chain| chains.contains(&chain) || BUILT_IN_CHAINS.contains(&chain));
    Ok(table.filter_map(|line| line.strip_prefix("-A ")).filter(is_wanted).map(|rule| rule.trim_end().to_owned()).collect())
}

async fn delete_jumps(chains: &[&str]) -> Result<Vec<String>> {
    let is_jump = |rule: &&String| rule.rsplit_once(" -j ").is_some_and(|(_, target)| chains.contains(&target));
    Ok(list(&[]).await?.iter().filter(is_jump).map(|rule| format!("-D {rule}")).collect())
}

async fn restore(lines: &[String]) -> Result<()> {
    let script = format!("*filter\n{}\n", lines.join("\n"));
    program("restore").run("write ebtables rules", &["--noflush"], Some(&script)).await.map(drop)
}

fn program(suffix: &str) -> Program {
    Program { name: format!("ebtables-nft-{suffix}"), package: "iptables" }
}
