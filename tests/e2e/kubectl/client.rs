//! Drives one version of kubectl, with its own namespace and home directory.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tricorn_e2e::{CommandOutput, TestCluster, run, until, upstream, within};

use crate::kubectl::TIMEOUT;

/// Slower commands are reported.
const SLOW_COMMAND: Duration = Duration::from_secs(5);
/// How much of a failure is shown.
const MAX_FAILURE_CHARS: usize = 2000;
/// An editor that runs the sed script `edits` in its own directory.
const EDITOR: &str = "#!/bin/sh\nexec sed -i -f \"$(dirname \"$0\")/edits\" \"$1\"\n";

/// The oldest and the newest kubectl, by minor version, among the one on the PATH and the `kubectl.1.*` files next to it. If there is only
/// one, conda-forge's is added.
pub async fn installed() -> BTreeMap<u32, PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let usual = std::env::split_paths(&path).map(|dir| dir.join("kubectl")).find(|file| file.is_file()).expect("a kubectl on the PATH");
    let real = usual.canonicalize().unwrap();
    let siblings = std::fs::read_dir(real.parent().unwrap()).unwrap().map(|entry| entry.unwrap().path());
    let mut all: BTreeMap<u32, PathBuf> = siblings.filter_map(|path| Some((numbered(&path)?, path))).collect();
    all.insert(minor_of(&usual).await, usual);
    if all.len() == 1
        && let Some(another) = upstream("kubectl").await
    {
        all.insert(minor_of(&another).await, another);
    }
    all.pop_first().into_iter().chain(all.pop_last()).collect()
}

async fn minor_of(kubectl: &Path) -> u32 {
    let text: Value = serde_json::from_str(&run(kubectl, &["version", "--client", "-o", "json"], &[]).await.ok()).unwrap();
    text["clientVersion"]["minor"].as_str().unwrap().trim_end_matches('+').parse().unwrap()
}

/// The 27 of `kubectl.1.27`.
fn numbered(path: &Path) -> Option<u32> {
    path.file_name()?.to_str()?.strip_prefix("kubectl.1.")?.parse().ok()
}

/// One kubectl. In its command lines `{ns}` stands for its namespace and `{dir}` for its home, and single quotes group words.
pub struct Kubectl {
    program: PathBuf,
    minor: u32,
    namespace: String,
    home: PathBuf,
    path: OsString,
    count: AtomicUsize,
    /// The first words of each command run, without flags.
    done: Mutex<BTreeSet<String>>,
    failures: Mutex<Vec<String>>,
}

/// Fragments that the output must contain, ignoring differences in whitespace. A leading `!` means that it must not.
pub type Words<'a> = &'a [&'a str];

impl Kubectl {
    /// Makes its home, its kubeconfig and its namespace.
    pub async fn new(cluster: &TestCluster, minor: u32, program: PathBuf) -> Self {
        let namespace = format!("v1-{minor}");
        let home = cluster.scratch(&namespace);
        std::fs::create_dir_all(home.join("bin")).unwrap();
        let path = std::env::var_os("PATH").unwrap_or_default();
        let path = std::env::join_paths([home.join("bin")].into_iter().chain(std::env::split_paths(&path))).unwrap();
        let (count, done, failures) = (AtomicUsize::new(0), Mutex::default(), Mutex::default());
        let kubectl = Self { program, minor, namespace, home, path, count, done, failures };
        let config = std::fs::read_to_string(cluster.testbed.kubeconfig()).unwrap();
        let mut config: Value = serde_saphyr::from_str(&config).unwrap();
        config["contexts"][0]["context"]["namespace"] = kubectl.namespace.as_str().into();
        kubectl.file("kubeconfig", &config.to_string());
        kubectl.script("editor", EDITOR);
        kubectl.succeeds("create namespace {ns}", &["namespace/{ns} created"]).await;
        // Pods are rejected until the service account exists.
        kubectl.until("get serviceaccount default", &["default"]).await;
        kubectl
    }

    /// Deletes its namespace.
    pub async fn clean_up(&self) {
        self.succeeds("delete namespace {ns} --timeout=80s", &["namespace \"{ns}\" deleted"]).await;
        self.fails("get namespace {ns}", &["NotFound"]).await;
    }

    /// How many commands it has run.
    pub fn count(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }

    /// Whether it has run a command that begins with these words.
    pub fn has_run(&self, verb: &str) -> bool {
        let is_it = |line: &String| line.strip_prefix(verb).is_some_and(|rest| rest.is_empty() || rest.starts_with(' '));
        self.done.lock().iter().any(is_it)
    }

    /// Whether this kubectl is at least version 1.`minor`. Prints that `what` is skipped if not.
    pub fn supports(&self, minor: u32, what: &str) -> bool {
        let known = self.minor >= minor;
        if !known {
            eprintln!("kubectl 1.{}: skipped, needs 1.{minor}: {what}", self.minor);
        }
        known
    }

    /// `new` from version 1.`minor` on, else `old`. Where that is 21, `old` is what Debian's 1.20 has; those up to 1.26 have not been tried.
    pub fn since<'a>(&self, minor: u32, new: &'a str, old: &'a str) -> &'a str {
        if self.minor >= minor { new } else { old }
    }

    fn fill(&self, text: &str) -> String {
        text.replace("{ns}", &self.namespace).replace("{dir}", self.home.to_str().unwrap())
    }

    /// Expands a file's placeholders. Older clients parse anything that starts with a brace as JSON, so YAML gets a `---` marker.
    fn content(&self, text: &str) -> String {
        let mark = if text.trim_start().starts_with("{apiVersion:") { "---\n" } else { "" };
        format!("{mark}{}", self.fill(text))
    }

    /// Its namespace.
    pub fn namespace(&self) -> &str {
        &self.namespace
    }

    /// Writes a file into its home.
    pub fn file(&self, name: &str, text: &str) {
        let path = self.home.join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, self.content(text)).unwrap();
    }

    /// Writes a program into its home.
    pub fn script(&self, name: &str, text: &str) {
        self.file(name, text);
        std::fs::set_permissions(self.home.join(name), std::fs::Permissions::from_mode(0o755)).unwrap();
    }

    /// Where a file of its home is.
    pub fn path(&self, name: &str) -> PathBuf {
        self.home.join(name)
    }

    /// Reads a file of its home.
    pub fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.home.join(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
    }

    fn command(&self, program: &Path, arguments: &[String]) -> Command {
        self.count.fetch_add(1, Ordering::Relaxed);
        let words = arguments.iter().map(String::as_str).filter(|word| !word.starts_with('-'));
        self.done.lock().insert(words.take(3).collect::<Vec<_>>().join(" "));
        let mut command = Command::new(program);
        command.args(arguments).current_dir(&self.home).kill_on_drop(true);
        command.env("HOME", &self.home).env("KUBECONFIG", self.home.join("kubeconfig")).env("PATH", &self.path);
        command.env("KUBE_EDITOR", self.home.join("editor"));
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    async fn finish(line: &str, mut command: Command, input: Option<&str>) -> CommandOutput {
        if input.is_some() {
            command.stdin(Stdio::piped());
        }
        let mut child = command.spawn().unwrap_or_else(|error| panic!("`kubectl {line}`: {error}"));
        if let (Some(mut stdin), Some(input)) = (child.stdin.take(), input) {
            // The command may already have exited.
            drop(stdin.write_all(input.as_bytes()).await);
        }
        let started = Instant::now();
        let output = within(&format!("`kubectl {line}` ends"), TIMEOUT * 2, child.wait_with_output()).await.unwrap();
        if started.elapsed() > SLOW_COMMAND {
            eprintln!("slow command ({:.1?}): kubectl {line}", started.elapsed());
        }
        let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
        CommandOutput { line: format!("kubectl {line}"), code: output.status.code(), out: text(output.stdout), err: text(output.stderr) }
    }

    /// Runs it.
    pub async fn run(&self, line: &str) -> CommandOutput {
        let line = self.fill(line);
        Self::finish(&line, self.command(&self.program, &split(&line)), None).await
    }

    /// Runs it with an input.
    pub async fn run_with_input(&self, line: &str, input: &str) -> CommandOutput {
        let line = self.fill(line);
        Self::finish(&line, self.command(&self.program, &split(&line)), Some(&self.content(input))).await
    }

    /// Runs it on a terminal.
    pub async fn on_terminal(&self, line: &str) -> CommandOutput {
        let line = self.fill(line);
        let whole = format!("{} {line}", self.program.display());
        let arguments = ["-qec", &whole, "/dev/null"].map(str::to_owned);
        Self::finish(&line, self.command(Path::new("script"), &arguments), None).await
    }

    /// Starts a command, which runs until the result is dropped.
    pub fn start(&self, line: &str) -> Running {
        let line = self.fill(line);
        let mut command = self.command(&self.program, &split(&line));
        let stderr = self.path(&format!("{}.err", self.count()));
        let mut child = command.stdin(Stdio::piped()).stderr(std::fs::File::create(&stderr).unwrap()).spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        Running { line, lines, input: child.stdin.take().unwrap(), stderr, child }
    }

    /// Describes how the output differs from the expectation, if it does.
    fn wrong(&self, output: &CommandOutput, code: i32, words: Words<'_>) -> Option<String> {
        let text = collapse_whitespace(&format!("{}\n{}", output.out, output.err));
        let wrong = words.iter().find(|word| match word.strip_prefix('!') {
            Some(word) => text.contains(&collapse_whitespace(&self.fill(word))),
            None => !text.contains(&collapse_whitespace(&self.fill(word))),
        });
        let wrong = if output.code == Some(code) { wrong?.to_string() } else { format!("exit code {code}") };
        Some(describe(output, &format!("expected {wrong:?}")))
    }

    /// Records a failure unless the command exited with `code` and printed `words`. Returns its standard output. Failures are reported
    /// together at the end.
    pub fn check(&self, output: CommandOutput, code: i32, words: Words<'_>) -> String {
        self.failures.lock().extend(self.wrong(&output, code, words));
        output.out
    }

    /// Records a failure.
    pub fn fail(&self, wrong: String) {
        self.failures.lock().push(wrong);
    }

    /// All failures.
    pub fn failures(&self) -> Vec<String> {
        self.failures.lock().iter().map(|wrong| format!("kubectl 1.{}: {wrong}", self.minor)).collect()
    }

    /// Runs a command that must succeed and print `words`. Returns its standard output.
    pub async fn succeeds(&self, line: &str, words: Words<'_>) -> String {
        self.check(self.run(line).await, 0, words)
    }

    /// Runs a command that must succeed and print exactly `wanted`, ignoring surrounding whitespace.
    pub async fn is(&self, line: &str, wanted: &str) {
        let (output, wanted) = (self.run(line).await, self.fill(wanted));
        if output.code != Some(0) || output.out.trim() != wanted.trim() {
            self.fail(describe(&output, &format!("expected exactly {wanted:?}")));
        }
    }

    /// Runs a command that must exit with 1 and print `words`.
    pub async fn fails(&self, line: &str, words: Words<'_>) {
        self.check(self.run(line).await, 1, words);
    }

    /// Runs several commands that must succeed.
    pub async fn each(&self, lines: &[(&str, Words<'_>)]) {
        for (line, words) in lines {
            self.succeeds(line, words).await;
        }
    }

    /// Runs several commands that must exit with 1.
    pub async fn each_fails(&self, lines: &[(&str, Words<'_>)]) {
        for (line, words) in lines {
            self.fails(line, words).await;
        }
    }

    /// Repeats a command until it succeeds and prints `words`. Returns its standard output.
    pub async fn until(&self, line: &str, words: Words<'_>) -> String {
        until(line, TIMEOUT, async || {
            let output = self.run(line).await;
            self.wrong(&output, 0, words).map_or(Ok(output.out), Err)
        })
        .await
    }

    /// Applies a manifest given as text.
    pub async fn apply(&self, manifest: &str) {
        self.check(self.run_with_input("apply -f -", manifest).await, 0, &[]);
    }
}

/// A running command.
pub struct Running {
    line: String,
    lines: Lines<BufReader<ChildStdout>>,
    input: ChildStdin,
    stderr: PathBuf,
    child: Child,
}

impl Running {
    /// Writes to its standard input, which stays open.
    pub async fn write_input(&mut self, text: &str) {
        self.input.write_all(text.as_bytes()).await.unwrap();
    }

    /// Its standard error so far.
    pub fn stderr(&self) -> String {
        std::fs::read_to_string(&self.stderr).unwrap_or_default()
    }

    /// Waits for it to exit successfully.
    pub async fn succeeds(mut self) {
        let status = within(&format!("`kubectl {}` ends", self.line), TIMEOUT, self.child.wait()).await.unwrap();
        assert!(status.success(), "`kubectl {}` ended with {status}:\n{}", self.line, self.stderr());
    }

    /// The next line of its output that holds `words`.
    pub async fn line(&mut self, words: &str) -> String {
        let what = format!("`kubectl {}` prints {words:?}", self.line);
        let find = async {
            let mut seen = Vec::new();
            while let Some(line) = self.lines.next_line().await.unwrap() {
                if collapse_whitespace(&line).contains(words) {
                    return line;
                }
                seen.push(line);
            }
            let stderr = self.stderr();
            panic!("`kubectl {}` ended without {words:?}: {seen:?}\n{stderr}", self.line)
        };
        within(&what, TIMEOUT, find).await
    }
}

fn describe(output: &CommandOutput, wrong: &str) -> String {
    let all = format!("`{}`: {wrong}; it exited with {:?}:\n{}{}", output.line, output.code, output.out, output.err);
    all.chars().take(MAX_FAILURE_CHARS).collect()
}

/// Collapses whitespace.
fn collapse_whitespace(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Splits a command line at whitespace, except within single quotes.
fn split(line: &str) -> Vec<String> {
    let (mut words, mut word, mut quoted) = (Vec::new(), None::<String>, false);
    for letter in line.chars() {
        match letter {
            '\'' => {
                quoted = !quoted;
                word.get_or_insert_default();
            }
            blank if blank.is_whitespace() && !quoted => words.extend(word.take()),
            letter => word.get_or_insert_default().push(letter),
        }
    }
    words.extend(word);
    words
}
