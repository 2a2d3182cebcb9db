//! Accepts etcd's command line: flags with one dash or two, `ETCD_*` variables, its configuration file, and unsupported flags.

mod config_file;
mod unsupported;

use std::ffi::OsString;
use std::path::Path;

use anyhow::{Result, bail};
use clap::builder::{BoolishValueParser, Resettable};
use clap::{Arg, ArgAction, Command};

use config_file::read_file;
use unsupported::Impact;

const CONFIG_FILE_VARIABLE: &str = "ETCD_CONFIG_FILE";
const CONFIG_FILE_FLAG: &str = "config-file";
/// The lower-case spellings of true and false in Go's flags and in YAML 1.1.
const TRUE_WORDS: [&str; 6] = ["true", "t", "1", "yes", "y", "on"];
const FALSE_WORDS: [&str; 6] = ["false", "f", "0", "no", "n", "off"];
/// Flags for which etcd treats 0 like an empty value: it means the default.
const DEFAULT_AT_ZERO: [&str; 3] = ["snapshot-count", "max-concurrent-streams", "watch-progress-notify-interval"];
/// Many flags lost this prefix between etcd releases; both spellings are accepted.
const EXPERIMENTAL: &str = "experimental-";

/// A command line that is ready for clap.
pub struct CommandLine {
    /// The arguments, the program's name first.
    pub arguments: Vec<OsString>,
    /// The arguments came from etcd's configuration file, so environment variables are ignored.
    from_file: bool,
    /// Flags that were set to false or to an empty value. They are not in `arguments`, and their variables are ignored.
    unset: Vec<String>,
}

/// Rewrites the command line of `tricorn etcd` for clap, and leaves other subcommands unchanged.
///
/// `-flag` becomes `--flag`, unsupported flags are dropped, and `--config-file` replaces all arguments. An executable named `etcd` runs as
/// `tricorn etcd`, so that it can be installed in etcd's place.
pub fn normalize(arguments: impl Iterator<Item = OsString>) -> Result<CommandLine> {
    let mut all: Vec<OsString> = arguments.collect();
    if all.first().is_some_and(|program| Path::new(program).file_name() == Some("etcd".as_ref())) {
        all.insert(1, "etcd".into());
    }
    if all.get(1).is_none_or(|action| action != "etcd") {
        return Ok(CommandLine { arguments: all, from_file: false, unset: Vec::new() });
    }
    let etcd = &command();
    let given = all.split_off(2);
    if given.iter().any(|argument| argument == "--version" || argument == "-version") {
        println_version();
        std::process::exit(0);
    }
    let file = value_of(&given, CONFIG_FILE_FLAG).or_else(|| std::env::var_os(CONFIG_FILE_VARIABLE)).filter(|file| !file.is_empty());
    // Ignoring such a flag could leave a port unprotected. Unknown variables and file keys are ignored, as in etcd.
    if let Some((flag, _)) =
        parse_flags(&given, |name| Arity::of(etcd, name))?.unknown.iter().find(|(flag, _)| unsupported::looks_security_related(flag))
    {
        bail!("flag provided but not defined: --{flag}: it looks like a security setting, so it is not ignored; see `tricorn etcd --help`");
    }
    let given = match &file {
        Some(file) => read_file(Path::new(file))?,
        None => variables(etcd, std::env::vars_os()).into_iter().chain(given).collect(),
    };
    let ParsedFlags { kept, unset, unknown } = parse_flags(&given, |name| Arity::of(etcd, name))?;
    let level = value_of(&given, "log-level").or_else(|| std::env::var_os("ETCD_LOG_LEVEL"));
    let is_debug = level.is_some_and(|level| level == "debug");
    for warning in unknown.iter().filter_map(|(flag, value)| ignored_flag_warning(flag, value, is_debug)) {
        eprintln!("tricorn: {warning}");
    }
    all.extend(kept);
    Ok(CommandLine { arguments: all, from_file: file.is_some(), unset })
}

fn command() -> Command {
    <super::Args as clap::Args>::augment_args(Command::new("etcd"))
}

/// The warning for an ignored flag, if it deserves one.
fn ignored_flag_warning(flag: &str, value: &str, is_debug: bool) -> Option<String> {
    match unsupported::impact(flag, value) {
        Impact::Harmless(_) if !is_debug => None,
        Impact::Harmless(why) | Impact::Missing(why) => Some(format!("etcd's flag --{flag} is ignored: {why}")),
        Impact::Unknown => Some(format!("etcd's flag --{flag} is unknown and ignored")),
    }
}

/// Makes a flag read its environment variable as etcd does: empty means unset, 1 means true, and a configuration file disables it.
pub fn adapt_flag(flag: Arg, line: &CommandLine) -> Arg {
    let is_unset = line.unset.iter().any(|name| flag.get_long() == Some(name));
    let flag = match flag.get_action() {
        // Overrides a true in Tricorn's own configuration file.
        ArgAction::SetTrue if is_unset => flag.default_value("false"),
        ArgAction::SetTrue => flag.value_parser(BoolishValueParser::new()),
        _ => flag,
    };
    let value = flag.get_env().and_then(std::env::var_os);
    let empty = value.is_some_and(|value| value.is_empty() || means_default(flag.get_long().unwrap_or_default(), &value.to_string_lossy()));
    if line.from_file || empty || is_unset { flag.env(Resettable::Reset) } else { flag }
}

/// Whether `value` is a 0 that selects the default.
fn means_default(flag: &str, value: &str) -> bool {
    DEFAULT_AT_ZERO.contains(&flag) && value.trim_end_matches(char::is_alphabetic) == "0"
}

#[allow(clippy::print_stdout)]
fn println_version() {
    println!("etcd Version: {}\nTricorn Version: {}", tricorn_etcd_api::ETCD_VERSION, crate::version::VERSION);
}

/// The value of the flag `wanted` on the command line.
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

/// Turns the `ETCD_*` variables that clap does not read into flags: those of renamed or unsupported flags.
fn variables(etcd: &Command, all: impl Iterator<Item = (OsString, OsString)>) -> Vec<OsString> {
    let mut flags = Vec::new();
    for (name, value) in all.filter(|(_, value)| !value.is_empty()) {
        let Some(rest) = name.to_str().and_then(|name| name.strip_prefix("ETCD_")) else { continue };
        let flag = rest.to_lowercase().replace('_', "-");
        let is_read = etcd.get_arguments().any(|known| known.get_env() == Some(name.as_os_str()));
        // Skip unrelated variables: a pod gets `ETCD_SERVICE_HOST` and others if a Service is named "etcd".
        let is_etcd_flag =
            Arity::of(etcd, flag.trim_start_matches(EXPERIMENTAL)).is_some() || unsupported::impact(&flag, "") != Impact::Unknown;
        if !is_read && (is_etcd_flag || unsupported::looks_security_related(&flag)) {
            flags.push(format!("--{flag}={}", value.to_string_lossy()).into());
        }
    }
    flags
}

/// Whether a flag takes a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Arity {
    /// No value.
    Switch,
    /// A value, after `=` or as the next argument.
    Value,
    /// A value after `=`, or none.
    Optional,
}

impl Arity {
    /// `None` for an unknown flag.
    fn of(etcd: &Command, name: &str) -> Option<Self> {
        let flag = etcd.get_arguments().find(|flag| flag.get_long() == Some(name))?;
        Some(match flag.get_action().takes_values() {
            true if flag.is_require_equals_set() => Self::Optional,
            true => Self::Value,
            false => Self::Switch,
        })
    }
}

/// The flags of a command line.
struct ParsedFlags {
    /// The arguments to pass to clap.
    kept: Vec<OsString>,
    /// The names of flags that are false or empty.
    unset: Vec<String>,
    /// Unknown flags and their values.
    unknown: Vec<(String, String)>,
}

/// As in etcd, the last occurrence of a flag wins, except that feature gates accumulate. Fails on an invalid boolean.
fn parse_flags(given: &[OsString], arity_of: impl Fn(&str) -> Option<Arity>) -> Result<ParsedFlags> {
    let (mut kept, mut unset, mut unknown) = (Vec::<(String, OsString)>::new(), Vec::new(), Vec::new());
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
        let name = if arity_of(written).is_none() { written.trim_start_matches(EXPERIMENTAL) } else { written };
        let Some(arity) = arity_of(name) else {
            let next = || rest.next_if(|next| !next.to_string_lossy().starts_with('-')).map(|next| next.to_string_lossy().into_owned());
            unknown.push((written.to_owned(), value.map(str::to_owned).or_else(next).unwrap_or_default()));
            continue;
        };
        kept.retain(|(known, _)| known != name || name == "feature-gates");
        let value: Option<OsString> = value.map(Into::into).or_else(|| rest.next_if(|_| arity == Arity::Value).cloned());
        let (is_set, value) = match (value.as_ref().map(|value| value.to_string_lossy().to_lowercase()).as_deref(), arity) {
            // clap's boolean flags are either present or absent.
            (Some(word), Arity::Switch) if TRUE_WORDS.contains(&word) || FALSE_WORDS.contains(&word) => (TRUE_WORDS.contains(&word), None),
            (Some(word), Arity::Switch) => bail!("--{name}={word}: expected true or false"),
            (Some(""), Arity::Value) => (false, None),
            (Some(word), _) if means_default(name, word) => (false, None),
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
    Ok(ParsedFlags { kept: kept.into_iter().map(|(_, argument)| argument).collect(), unset, unknown })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The normalized arguments, and the warnings.
    fn normalized(line: &str) -> (Vec<String>, Vec<String>) {
        let etcd = &command();
        let given: Vec<OsString> = line.split_whitespace().map(OsString::from).collect();
        let ParsedFlags { kept, unknown, .. } = parse_flags(&given, |name| Arity::of(etcd, name)).unwrap();
        let kept: Vec<String> = kept.into_iter().map(|argument| argument.into_string().unwrap()).collect();
        let parsed = command().try_get_matches_from(["etcd"].into_iter().chain(kept.iter().map(String::as_str)));
        assert!(parsed.is_ok(), "{line}: {:?}", parsed.err().map(|error| error.to_string()));
        (kept, unknown.iter().filter_map(|(flag, value)| ignored_flag_warning(flag, value, false)).collect())
    }

    #[test]
    fn flags_are_parsed_as_in_go_and_unknown_ones_are_reported() {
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
            let (kept, warnings) = normalized(line);
            assert_eq!((kept.join(" ").as_str(), warnings.len()), (expected, 0), "{line}");
        }
        let (kept, warnings) = normalized("--unheard-of 7 --name a --odd=1 -enable-v2 --peer-client-cert-ath");
        assert_eq!(kept, ["--name=a"]);
        assert_eq!(warnings.len(), 4);
        for (warnings, expected) in
            warnings.iter().zip(["--unheard-of is unknown", "--odd is unknown", "--enable-v2 is ignored: only", "-ath is unknown"])
        {
            assert!(warnings.contains(expected), "{warnings}");
        }
    }

    /// The flags of kubeadm's static pod, for etcd 3.6 and for earlier releases.
    #[test]
    fn kubeadms_flags_cause_no_warning() {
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
            let (kept, warnings) = normalized(&format!("{line} {own}"));
            assert_eq!(warnings, Vec::<String>::new());
            assert_eq!(kept.len(), line.split_whitespace().count() + 2, "{kept:?}");
            assert_eq!(kept.last().unwrap(), "--watch-progress-notify-interval=5s");
        }
    }

    #[test]
    fn variables_of_renamed_flags_are_read_and_unrelated_ones_are_not() {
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
        let found = variables(&command(), all.map(|(name, value)| (name.into(), value.into())).into_iter());
        assert_eq!(found, ["--experimental-watch-progress-notify-interval=5s", "--enable-v2=true", "--ca-file=old"]);
    }

    #[test]
    fn a_false_flag_overrides_tricorns_configuration_file() {
        let line = normalize(["etcd", "--force-new-cluster=false"].into_iter().map(OsString::from)).unwrap();
        let flag = Arg::new("force").long("force-new-cluster").action(ArgAction::SetTrue).default_value("true");
        assert!(!Command::new("etcd").arg(adapt_flag(flag, &line)).get_matches_from(["etcd"]).get_flag("force"));
    }

    #[test]
    fn an_unknown_security_flag_is_refused() {
        let error = |flag: &str| normalize(["etcd", flag].into_iter().map(OsString::from)).err().map(|error| error.to_string());
        assert!(error("--ca-file=ca.crt").unwrap().contains("not defined: --ca-file"));
        assert_eq!(error("--unheard-of"), None);
    }

    #[test]
    fn a_flag_is_found_in_each_syntax() {
        for line in ["--config-file f", "-config-file=f", "--name a --config-file=f"] {
            let all: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            assert_eq!(value_of(&all, CONFIG_FILE_FLAG).unwrap(), "f", "{line}");
        }
        assert_eq!(value_of(&["--name".into(), "a".into()], CONFIG_FILE_FLAG), None);
    }
}
