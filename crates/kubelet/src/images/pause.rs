//! The pause image, which every pod sandbox runs. It is built in, so that a node can start pods without a registry.

// `build.rs` compiles this file separately. It is declared here so that rustfmt finds it.
#[cfg(false)]
mod program;

use oci_spec::image::Config;

use crate::error::{Error, Result};

/// The name under which the image is imported, and containerd's `sandbox_image`.
///
/// The name stays the same when an upgrade changes the program. Importing moves the name to the new image, and running sandboxes keep the
/// snapshot that they were created from.
pub const IMAGE: &str = "tricorn.local/pause:1";

const PROGRAM: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/pause"));

/// The image as a docker archive.
pub(super) fn archive() -> Result<Vec<u8>> {
    let mut config = Config::default();
    config.set_entrypoint(Some(vec!["/pause".into()])).set_user(Some("65535:65535".into()));
    super::archive::build(IMAGE, "pause", PROGRAM, config).map_err(|error| Error::Invalid(format!("build image {IMAGE}: {error}")))
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::process::{Child, Command, Stdio};
    use std::time::{Duration, Instant};

    use nix::sys::signal::{Signal, kill};
    use nix::unistd::Pid;

    use super::*;

    const PATH: &str = concat!(env!("OUT_DIR"), "/pause");

    fn wait_until(description: &str, condition: impl Fn() -> bool) {
        let deadline = Instant::now() + Duration::from_secs(10);
        while !condition() {
            assert!(Instant::now() < deadline, "timed out waiting until {description}");
            std::thread::yield_now();
        }
    }

    /// Waits until the process has become the pause program and sleeps, which it does only after it has blocked its signals.
    fn wait_until_paused(child: &Child) -> Pid {
        let stat = format!("/proc/{}/stat", child.id());
        wait_until("it waits for signals", || std::fs::read_to_string(&stat).unwrap().contains("(pause) S"));
        Pid::from_raw(child.id() as i32)
    }

    #[test]
    fn the_program_is_small_and_needs_no_dynamic_loader() {
        assert_eq!(&PROGRAM[..4], b"\x7fELF");
        assert!(PROGRAM.len() < 128 << 10, "{} bytes", PROGRAM.len());
        assert!(!PROGRAM.windows(4).any(|window| window == b"/ld-"));
    }

    #[test]
    fn sigint_and_sigterm_end_it_with_exit_code_zero() {
        for signal in [Signal::SIGINT, Signal::SIGTERM] {
            let mut child = Command::new(PATH).spawn().unwrap();
            kill(wait_until_paused(&child), signal).unwrap();
            assert_eq!(child.wait().unwrap().code(), Some(0), "{signal}");
        }
    }

    #[test]
    fn it_reaps_all_exited_children_and_keeps_running() {
        let script = r#"for _ in 1 2 3; do sleep 60 & echo $!; done; exec "$0""#;
        let mut child = Command::new("sh").args(["-c", script, PATH]).stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines().take(3);
        let sleepers: Vec<Pid> = lines.map(|line| Pid::from_raw(line.unwrap().parse().unwrap())).collect();
        let pause = wait_until_paused(&child);
        sleepers.iter().for_each(|pid| kill(*pid, Signal::SIGKILL).unwrap());
        // Signal 0 succeeds for a zombie.
        wait_until("the children are reaped", || sleepers.iter().all(|pid| kill(*pid, None).is_err()));
        assert!(child.try_wait().unwrap().is_none());
        kill(pause, Signal::SIGTERM).unwrap();
        assert_eq!(child.wait().unwrap().code(), Some(0));
    }
}
