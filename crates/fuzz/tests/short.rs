//! A short fuzzing run of every target, including its regression corpus.
#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::time::Duration;

use tricorn_fuzz::{TARGETS, Target, run};

const INPUTS: u64 = 40_000;
const TIME: Duration = Duration::from_secs(2);

#[test]
fn every_target_survives_a_short_run() {
    for target in TARGETS {
        let mut outcome = run(target, 1, INPUTS, TIME).unwrap();
        let (defect, input) = outcome.defect.take().unwrap_or_default();
        assert!(defect.is_empty(), "{}: {defect}: {:?}", target.name, String::from_utf8_lossy(&input));
        // If no input is accepted, the seeds reach nothing. If all are, the mutations have no effect.
        assert!(outcome.accepted > 0 && outcome.accepted < outcome.inputs, "{}: {outcome:?}", target.name);
    }
}

/// YAML that expands hugely through aliases, and YAML that takes quadratic time: the scanner revisits every open map and every directive.
fn costly() -> anyhow::Result<Vec<Vec<u8>>> {
    let aliases = format!("text: &text {}\nall: [{}]\n", "x".repeat(60_000), "*text, ".repeat(6_000));
    let directives: String = (0..100_000).map(|number| format!("%TAG !{number}! x\n")).collect();
    Ok([aliases, "{a: ".repeat(40_000), directives + "---\n{}\n"].map(String::into_bytes).to_vec())
}

#[test]
fn yaml_cost_is_bounded_by_its_length() {
    let yaml = TARGETS.iter().find(|target| target.name == "yaml").unwrap();
    let outcome = run(&Target { name: "costly-yaml", seeds: costly, read: yaml.read }, 1, 0, TIME).unwrap();
    let (defect, input) = outcome.defect.unwrap_or_default();
    assert!(defect.is_empty(), "{defect}: {}...", String::from_utf8_lossy(&input[..input.len().min(100)]));
}

fn seeds() -> anyhow::Result<Vec<Vec<u8>>> {
    Ok(vec![b"good".to_vec()])
}

#[test]
fn excessive_allocation_is_detected() {
    fn read(bytes: &[u8]) -> bool {
        std::hint::black_box(vec![0_u8; bytes.len() << 27]).len() > bytes.len()
    }
    let outcome = run(&Target { name: "greedy", seeds, read }, 1, INPUTS, TIME).unwrap();
    assert_eq!(outcome.defect.unwrap(), ("allocated 512 MiB".to_owned(), b"good".to_vec()));
}

#[test]
fn panic_is_detected() {
    fn read(bytes: &[u8]) -> bool {
        assert!(bytes.len() < 5, "too long for me");
        true
    }
    let outcome = run(&Target { name: "bad", seeds, read }, 1, INPUTS, TIME).unwrap();
    let (defect, input) = outcome.defect.unwrap();
    assert!(defect.contains("too long for me") && input.len() >= 5, "{defect}");
}
