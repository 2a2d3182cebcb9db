//! How etcd's flags reach `tricorn etcd`: written with one dash or two, from variables, or from etcd's configuration file; without those that
//! have no meaning here.

mod absent;

use std::ffi::OsString;
use std::path::Path;

use anyhow::{Context, Result, bail};
use clap::builder::{BoolishValueParser, Resettable};
use clap::{Arg, ArgAction, Command, CommandFactory};
use serde::Deserialize;
use serde_yaml_ng::{Mapping, Value};

use absent::Loss;

/// Where etcd's configuration file is named when no flag does.
const VARIABLE: &str = "ETCD_CONFIG_FILE";
const FLAG: &str = "config-file";
/// Sections of the file, and what stands before their keys' names in the flags that they stand for.
const SECTIONS: [(&str, &str); 3] =
    [("client-transport-security", ""), ("peer-transport-security", "peer-"), ("socket-options", "socket-")];
/// Flags whose value is a time: a number in the file counts nanoseconds.
const TIMES: [&str; 8] = [
    "discovery-dial-timeout",
    "discovery-request-timeout",
    "wait-cluster-ready-timeout",
    "watch-progress-notify-interval",
    "grpc-keepalive-interval",
    "grpc-keepalive-timeout",
    "corrupt-check-time",
    "compact-hash-check-time",
];
/// What Go's flags, or the YAML of etcd's file, read as "on" and as "off", in small letters.
const YES: [&str; 6] = ["true", "t", "1", "yes", "y", "on"];
const NO: [&str; 6] = ["false", "f", "0", "no", "n", "off"];
/// Flags for which etcd takes 0 as it does an empty value: for the usual one.
const USUAL_AT_ZERO: [&str; 3] = ["snapshot-count", "max-concurrent-streams", "watch-progress-notify-interval"];
/// What stands before the name of a flag that etcd still tries out. Some have lost it since.
const TRIED: &str = "experimental-";

/// A command line as the parser takes it.
pub struct Line {
    /// The arguments, the program's name first.
    pub arguments: Vec<OsString>,
    /// They come from a file, and variables do not count.
    from_file: bool,
    /// Flags that are switched off or set to nothing: they are not among the arguments, and their variables do not count.
    unset: Vec<String>,
}

/// The command line of `tricorn etcd` with etcd's `-flag` written as `--flag`, and without the flags of etcd's that are not there: they are
/// named where somebody would miss them. If etcd's configuration file is given, what it says stands in the place of it all. Other command
/// lines stay as they are. A program whose file is called `etcd` is `tricorn etcd`, so that it can lie where others look for etcd.
pub fn tolerant(arguments: impl Iterator<Item = OsString>) -> Result<Line> {
    let mut all: Vec<OsString> = arguments.collect();
    if all.first().is_some_and(|program| Path::new(program).file_name() == Some("etcd".as_ref())) {
        all.insert(1, "etcd".into());
    }
    if all.get(1).is_none_or(|verb| verb != "etcd") {
        return Ok(Line { arguments: all, from_file: false, unset: Vec::new() });
    }
    let command = crate::cli::Cli::command();
    let etcd = command.find_subcommand("etcd").context("there is no command etcd")?;
    let given = all.split_off(2);
    if given.iter().any(|argument| argument == "--version" || argument == "-version") {
        println_version();
        std::process::exit(0);
    }
    let file = value_of(&given, FLAG).or_else(|| std::env::var_os(VARIABLE)).filter(|file| !file.is_empty());
    // Passed over, it might leave a port open. In variables and in the file etcd, too, lets anything pass.
    if let Some((flag, _)) = sorted(&given, |name| Takes::of(etcd, name))?.others.iter().find(|(flag, _)| absent::may_guard(flag)) {
        bail!("flag provided but not defined: --{flag}: it may be meant to keep somebody out: `tricorn etcd --help` lists those that do");
    }
    let given = match &file {
        Some(file) => configured(Path::new(file))?,
        None => variables(etcd, std::env::vars_os()).into_iter().chain(given).collect(),
    };
    let Sorted { kept, unset, others } = sorted(&given, |name| Takes::of(etcd, name))?;
    let level = value_of(&given, "log-level").or_else(|| std::env::var_os("ETCD_LOG_LEVEL"));
    let is_talkative = level.is_some_and(|level| level == "debug");
    for word in others.iter().filter_map(|(flag, value)| word(flag, value, is_talkative)) {
        eprintln!("tricorn: {word}");
    }
    all.extend(kept);
    Ok(Line { arguments: all, from_file: file.is_some(), unset })
}

/// What is said of a flag that is passed over.
fn word(flag: &str, value: &str, is_talkative: bool) -> Option<String> {
    match absent::loss(flag, value) {
        Loss::Nothing(_) if !is_talkative => None,
        Loss::Nothing(why) | Loss::Something(why) => Some(format!("etcd's flag --{flag} is passed over: {why}")),
        Loss::Unknown => Some(format!("etcd's flag --{flag} is not known here and passed over")),
    }
}

/// etcd takes an empty variable for none, and 1 for true. None counts beside a configuration file.
pub fn as_etcd_reads(flag: Arg, line: &Line) -> Arg {
    let is_unset = line.unset.iter().any(|name| flag.get_long() == Some(name));
    let flag = match flag.get_action() {
        // Tricorn's own file may have switched it on.
        ArgAction::SetTrue if is_unset => flag.default_value("false"),
        ArgAction::SetTrue => flag.value_parser(BoolishValueParser::new()),
        _ => flag,
    };
    let value = flag.get_env().and_then(std::env::var_os);
    let empty = value.is_some_and(|value| value.is_empty() || is_usual(flag.get_long().unwrap_or_default(), &value.to_string_lossy()));
    if line.from_file || empty || is_unset { flag.env(Resettable::Reset) } else { flag }
}

/// Whether a value is a 0 that stands for the usual one.
fn is_usual(flag: &str, value: &str) -> bool {
    USUAL_AT_ZERO.contains(&flag) && value.trim_end_matches(char::is_alphabetic) == "0"
}

#[allow(clippy::print_stdout)]
fn println_version() {
    println!("etcd Version: {}\nTricorn Version: {}", tricorn_etcd_api::ETCD_VERSION, crate::cli::VERSION);
}

/// What a flag is given on the command line, if it is.
fn value_of(all: &[OsString], wanted: &str) -> Option<OsString> {
    let mut rest = all.iter();
    while let Some(argument) = rest.next() {
        let text = argument.to_string_lossy();
        let Some(flag) = text.strip_prefix('-') else { continue };
        let flag = flag.trim_start_matches('-');
        match flag.split_once('=') {
            Some((name, value)) if name == wanted => return Some(value.into()),
            None if flag == wanted => return rest.next().cloned(),
            _ => {}
        }
    }
    None
}

/// What variables say that the parser does not look at: those of flags that had another name once, or are not there.
fn variables(etcd: &Command, all: impl Iterator<Item = (OsString, OsString)>) -> Vec<OsString> {
    let mut flags = Vec::new();
    for (name, value) in all.filter(|(_, value)| !value.is_empty()) {
        let Some(rest) = name.to_str().and_then(|name| name.strip_prefix("ETCD_")) else { continue };
        let flag = rest.to_lowercase().replace('_', "-");
        let is_read = etcd.get_arguments().any(|known| known.get_env() == Some(name.as_os_str()));
        // Others are not etcd's: in a pod there are some for each Service, and one may be called "etcd".
        let is_etcds = Takes::of(etcd, flag.trim_start_matches(TRIED)).is_some() || absent::loss(&flag, "") != Loss::Unknown;
        if !is_read && (is_etcds || absent::may_guard(&flag)) {
            flags.push(format!("--{flag}={}", value.to_string_lossy()).into());
        }
    }
    flags
}

/// What etcd's configuration file says.
fn configured(path: &Path) -> Result<Vec<OsString>> {
    let text = std::fs::read_to_string(path).with_context(|| format!("read etcd's configuration {}", path.display()))?;
    let flags = read(&text).with_context(|| format!("use etcd's configuration {}", path.display()))?;
    Ok(flags.into_iter().map(OsString::from).collect())
}

/// The flags that a configuration file stands for.
fn read(text: &str) -> Result<Vec<String>> {
    // As etcd does, the first document is taken, with or without the mark that some editors begin with.
    let first = serde_yaml_ng::Deserializer::from_str(text.trim_start_matches('\u{feff}')).next();
    let mut file = first.map_or(Ok(Value::Null), Value::deserialize).context("it is no YAML mapping")?;
    file.apply_merge().context("merge what `<<` names")?;
    let none = Mapping::new();
    let file = if file.is_null() { &none } else { file.as_mapping().context("it is no YAML mapping")? };
    let mut flags = Vec::new();
    for (key, value) in file {
        let key = key.as_str().context("a key is no word")?;
        match SECTIONS.iter().find(|(section, _)| *section == key) {
            Some(_) if value.is_null() => {}
            Some((_, before)) => {
                for (inner, value) in value.as_mapping().with_context(|| format!("key {key}: want a mapping"))? {
                    let inner = inner.as_str().with_context(|| format!("key {key}: a key is no word"))?;
                    flags.extend(flag(&inner_flag(before, inner), value).with_context(|| format!("key {key}.{inner}"))?);
                }
            }
            // It holds anchors, by the custom of Compose.
            None if value.is_mapping() && key.starts_with(['x', '.', '_']) => {}
            // One key is spelled otherwise than its flag.
            None => flags.extend(flag(&key.replace("catch-up", "catchup"), value).with_context(|| format!("key {key}"))?),
        }
    }
    Ok(flags)
}

/// The flag that a key of a section stands for. What says whose certificates are taken has longer names there.
fn inner_flag(before: &str, key: &str) -> String {
    let whose = if before.is_empty() { "client-" } else { before };
    match key {
        "allowed-cn" | "allowed-hostname" => format!("{whose}cert-{key}"),
        // Not a key of etcd's, which has no place in its file for revocation lists.
        "crl-file" => format!("{whose}{key}"),
        _ => format!("{before}{key}"),
    }
}

/// One key as a flag; none when nothing is set.
fn flag(name: &str, value: &Value) -> Result<Option<String>> {
    let text = match value {
        Value::Null => return Ok(None),
        Value::Bool(value) => value.to_string(),
        Value::Number(value) => {
            // Helm writes large numbers with an exponent; Rust's own way has none, and no point without a fraction.
            let digits = value.as_f64().filter(|_| value.is_f64()).map_or_else(|| value.to_string(), |value| value.to_string());
            if TIMES.contains(&name.trim_start_matches(TRIED)) { digits + "ns" } else { digits }
        }
        Value::String(value) if value.is_empty() => return Ok(None),
        Value::Sequence(values) if values.is_empty() => return Ok(None),
        // A number, to the YAML of etcd.
        Value::String(value) if value.contains('_') && name.ends_with("-bytes") => value.replace('_', ""),
        Value::String(value) => value.clone(),
        Value::Sequence(values) => {
            let words: Option<Vec<&str>> = values.iter().map(Value::as_str).collect();
            let words = words.context("want a list of words")?;
            // Each half would be let in.
            if let Some(parted) = words.iter().find(|word| word.contains(',') && name.ends_with("allowed-cn")) {
                bail!("{parted}: a name with a comma is not implemented");
            }
            words.join(",")
        }
        _ => bail!("want a word, a number, true or false, or a list of words"),
    };
    Ok(Some(format!("--{name}={text}")))
}

/// What stands behind a flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Takes {
    Nothing,
    /// A value, behind `=` or as the next argument.
    Value,
    /// A value behind `=`, or nothing.
    Choice,
}

impl Takes {
    /// Nothing at all for a flag that the parser does not know.
    fn of(etcd: &Command, name: &str) -> Option<Self> {
        let flag = etcd.get_arguments().find(|flag| flag.get_long() == Some(name))?;
        Some(match flag.get_action().takes_values() {
            true if flag.is_require_equals_set() => Self::Choice,
            true => Self::Value,
            false => Self::Nothing,
        })
    }
}

/// The flags of a command line.
struct Sorted {
    /// Those that the parser is to see.
    kept: Vec<OsString>,
    /// The names of those that are off, or say nothing.
    unset: Vec<String>,
    /// Those that the parser does not know, with their values.
    others: Vec<(String, String)>,
}

/// As etcd has it, the last of several counts, but feature gates add up. An error: a switch that is neither on nor off.
fn sorted(given: &[OsString], takes: impl Fn(&str) -> Option<Takes>) -> Result<Sorted> {
    let (mut kept, mut unset, mut others) = (Vec::<(String, OsString)>::new(), Vec::new(), Vec::new());
    let mut rest = given.iter().peekable();
    while let Some(argument) = rest.next() {
        let text = argument.to_string_lossy();
        let Some(flag) = text.strip_prefix('-').filter(|flag| flag.len() > 1) else {
            kept.push((String::new(), argument.clone()));
            continue;
        };
        let flag = flag.trim_start_matches('-');
        let (written, value) = flag.split_once('=').map_or((flag, None), |(name, value)| (name, Some(value)));
        if written == "help" || written == "h" {
            kept.push((String::new(), "--help".into()));
            continue;
        }
        let name = if takes(written).is_none() { written.trim_start_matches(TRIED) } else { written };
        let Some(behind) = takes(name) else {
            let next = || rest.next_if(|next| !next.to_string_lossy().starts_with('-')).map(|next| next.to_string_lossy().into_owned());
            others.push((written.to_owned(), value.map(str::to_owned).or_else(next).unwrap_or_default()));
            continue;
        };
        kept.retain(|(known, _)| known != name || name == "feature-gates");
        let value: Option<OsString> = value.map(Into::into).or_else(|| rest.next_if(|_| behind == Takes::Value).cloned());
        let (is_set, value) = match (value.as_ref().map(|value| value.to_string_lossy().to_lowercase()).as_deref(), behind) {
            // The parser's switches are on, or not there.
            (Some(word), Takes::Nothing) if YES.contains(&word) || NO.contains(&word) => (YES.contains(&word), None),
            (Some(word), Takes::Nothing) => bail!("--{name}={word}: want true or false"),
            (Some(""), Takes::Value) => (false, None),
            (Some(word), _) if is_usual(name, word) => (false, None),
            _ => (true, value),
        };
        if !is_set {
            unset.push(name.to_owned());
            continue;
        }
        let mut argument = OsString::from(format!("--{name}"));
        if let Some(value) = value {
            argument.push("=");
            argument.push(value);
        }
        kept.push((name.to_owned(), argument));
    }
    Ok(Sorted { kept: kept.into_iter().map(|(_, argument)| argument).collect(), unset, others })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// What becomes of a command line; and what is said of it.
    fn taken(line: &str) -> (Vec<String>, Vec<String>) {
        let command = crate::cli::Cli::command();
        let etcd = command.find_subcommand("etcd").unwrap();
        let given: Vec<OsString> = line.split_whitespace().map(OsString::from).collect();
        let Sorted { kept, others, .. } = sorted(&given, |name| Takes::of(etcd, name)).unwrap();
        let kept: Vec<String> = kept.into_iter().map(|argument| argument.into_string().unwrap()).collect();
        let parsed = command.clone().try_get_matches_from(["tricorn", "etcd"].into_iter().chain(kept.iter().map(String::as_str)));
        assert!(parsed.is_ok(), "{line}: {:?}", parsed.err().map(|error| error.to_string()));
        (kept, others.iter().filter_map(|(flag, value)| word(flag, value, false)).collect())
    }

    #[test]
    fn flags_are_read_as_go_reads_them_and_unknown_ones_named() {
        for (line, expected) in [
            ("-name a --data-dir=/x", "--name=a --data-dir=/x"),
            ("--client-cert-auth=true --peer-client-cert-auth=0", "--client-cert-auth"),
            ("--name a --client-cert-auth --name=b --client-cert-auth=f", "--name=b"),
            (
                "--enable-grpc-gateway --name a --experimental-snapshot-catchup-entries 7",
                "--enable-grpc-gateway --name=a --snapshot-catchup-entries=7",
            ),
            ("--feature-gates A=true -feature-gates=B=1", "--feature-gates=A=true --feature-gates=B=1"),
            ("--experimental-peer-skip-client-san-verification", "--peer-skip-client-san-verification"),
            ("--enable-grpc-gateway=false", "--enable-grpc-gateway=false"),
            ("--force-new-cluster=no --auto-tls=Off --peer-auto-tls=yes", "--peer-auto-tls"),
            ("--wal-dir= --cert-file= --snapshot-count 0 --watch-progress-notify-interval=0ns --max-learners=0", "--max-learners=0"),
            ("--max-wals 5 --pre-vote --experimental-max-learners=2 --enable-v2=false --unsafe-no-fsync", "--max-learners=2"),
        ] {
            let (kept, said) = taken(line);
            assert_eq!((kept.join(" ").as_str(), said.len()), (expected, 0), "{line}");
        }
        let (kept, said) = taken("--unheard-of 7 --name a --odd=1 -enable-v2 --peer-client-cert-ath");
        assert_eq!(kept, ["--name=a"]);
        assert_eq!(said.len(), 4);
        for (said, expected) in
            said.iter().zip(["--unheard-of is not known", "--odd is not", "--enable-v2 is passed over: only", "-ath is not"])
        {
            assert!(said.contains(expected), "{said}");
        }
    }

    /// The flags of its static pod, from `cmd/kubeadm/app/phases/etcd/local.go`: for etcd 3.6, and for those before.
    #[test]
    fn kubeadm_hears_no_word() {
        let line = "--advertise-client-urls=https://10.0.0.1:2379 --cert-file=/etc/kubernetes/pki/etcd/server.crt --client-cert-auth=true \
                    --data-dir=/var/lib/etcd --initial-advertise-peer-urls=https://10.0.0.1:2380 --initial-cluster=cp=https://10.0.0.1:2380 \
                    --key-file=/etc/kubernetes/pki/etcd/server.key --listen-client-urls=https://127.0.0.1:2379,https://10.0.0.1:2379 \
                    --listen-metrics-urls=http://127.0.0.1:2381 --listen-peer-urls=https://10.0.0.1:2380 --name=cp \
                    --peer-cert-file=/etc/kubernetes/pki/etcd/peer.crt --peer-client-cert-auth=true \
                    --peer-key-file=/etc/kubernetes/pki/etcd/peer.key --peer-trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt \
                    --snapshot-count=10000 --trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt";
        for own in [
            "--feature-gates=InitialCorruptCheck=true --watch-progress-notify-interval=5s",
            "--experimental-initial-corrupt-check=true --experimental-watch-progress-notify-interval=5s",
        ] {
            let (kept, said) = taken(&format!("{line} {own}"));
            assert_eq!(said, Vec::<String>::new());
            assert_eq!(kept.len(), line.split_whitespace().count() + 2, "{kept:?}");
            assert_eq!(kept.last().unwrap(), "--watch-progress-notify-interval=5s");
        }
    }

    #[test]
    fn variables_of_other_names_count_and_those_of_others_do_not() {
        let command = crate::cli::Cli::command();
        let all = [
            ("ETCD_NAME", "read by the parser"),
            ("ETCD_EXPERIMENTAL_WATCH_PROGRESS_NOTIFY_INTERVAL", "5s"),
            ("ETCD_ENABLE_V2", "true"),
            ("ETCD_MAX_WALS", ""),
            ("ETCD_CA_FILE", "old"),
            ("ETCD_SERVICE_HOST", "10.96.0.9"),
            ("ETCD_UNSUPPORTED_ARCH", "arm64"),
            ("PATH", "/bin"),
        ];
        let found = variables(command.find_subcommand("etcd").unwrap(), all.map(|(name, value)| (name.into(), value.into())).into_iter());
        assert_eq!(found, ["--experimental-watch-progress-notify-interval=5s", "--enable-v2=true", "--ca-file=old"]);
    }

    #[test]
    fn the_file_of_etcd_stands_for_its_flags() {
        let text = "name: a\nquota-backend-bytes: 0\nlisten-client-urls: http://1:2379,http://2:2379\ninitial-cluster:\ndiscovery: ''\ncors: []\n\
                    client-transport-security:\n  cert-file: c.pem\n  client-cert-auth: true\n  allowed-hostname: [a, b]\n  allowed-cn:\n  \
                    crl-file: c.crl\npeer-transport-security:\n  cert-file: p.pem\n  allowed-cn: [m]\n  auto-tls: false\n  \
                    crl-file: p.crl\ncipher-suites: [x, y]\nexperimental-watch-progress-notify-interval: 5000000000\n\
                    wait-cluster-ready-timeout: 1500000000\nsocket-options: {reuse-port: false}\n";
        let expected = [
            "--name=a",
            "--quota-backend-bytes=0",
            "--listen-client-urls=http://1:2379,http://2:2379",
            "--cert-file=c.pem",
            "--client-cert-auth=true",
            "--client-cert-allowed-hostname=a,b",
            "--client-crl-file=c.crl",
            "--peer-cert-file=p.pem",
            "--peer-cert-allowed-cn=m",
            "--peer-auto-tls=false",
            "--peer-crl-file=p.crl",
            "--cipher-suites=x,y",
            "--experimental-watch-progress-notify-interval=5000000000ns",
            "--wait-cluster-ready-timeout=1500000000ns",
            "--socket-reuse-port=false",
        ];
        assert_eq!(read(text).unwrap(), expected);
        assert_eq!([read("").unwrap(), read("client-transport-security:").unwrap()], [[""; 0]; 2]);
        assert_eq!(read("\u{feff}quota-backend-bytes: 8_000\nname: a_b\n---\n").unwrap(), ["--quota-backend-bytes=8000", "--name=a_b"]);
        assert_eq!(read("snapshot-catch-up-entries: 7").unwrap(), ["--snapshot-catchup-entries=7"]);
        let merged = read("x-tls: &tls {cert-file: p.pem}\npeer-transport-security: {<<: *tls, auto-tls: false}").unwrap();
        assert_eq!(merged, ["--peer-auto-tls=false", "--peer-cert-file=p.pem"]);
        for (wrong, named) in [
            ("- a", "mapping"),
            ("name: {a: b}", "key name"),
            ("client-transport-security: 7", "client-transport-security"),
            ("peer-transport-security: {allowed-cn: ['Acme, Inc']}", "comma"),
        ] {
            let refused = format!("{:#}", read(wrong).unwrap_err());
            assert!(refused.contains(named), "{refused}");
        }
    }

    #[test]
    fn a_switch_that_is_off_stands_above_the_file_of_tricorn() {
        let line = tolerant(["etcd", "--force-new-cluster=false"].into_iter().map(OsString::from)).unwrap();
        let flag = Arg::new("force").long("force-new-cluster").action(ArgAction::SetTrue).default_value("true");
        assert!(!Command::new("etcd").arg(as_etcd_reads(flag, &line)).get_matches_from(["etcd"]).get_flag("force"));
    }

    #[test]
    fn an_unknown_flag_that_may_keep_somebody_out_is_not_passed_over() {
        let refusal = |flag: &str| tolerant(["etcd", flag].into_iter().map(OsString::from)).err().map(|error| error.to_string());
        assert!(refusal("--ca-file=ca.crt").unwrap().contains("not defined: --ca-file"));
        assert_eq!(refusal("--unheard-of"), None);
    }

    #[test]
    fn a_flag_is_found_however_it_is_written() {
        for line in ["--config-file f", "-config-file=f", "--name a --config-file=f"] {
            let all: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            assert_eq!(value_of(&all, FLAG).unwrap(), "f", "{line}");
        }
        assert_eq!(value_of(&["--name".into(), "a".into()], FLAG), None);
    }
}
