//! Builds and runs `Crowds.java`.

use std::process::Command;

use tempfile::TempDir;

const JAVA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../dev/benchmarks/peers/java");

pub(crate) struct Redisson {
    jars: TempDir,
    url: String,
}

impl Redisson {
    pub(crate) fn build(url: &str) -> Self {
        let jars = tempfile::tempdir().expect("there is room");
        std::fs::copy(format!("{JAVA}/pom.xml"), jars.path().join("pom.xml")).expect("the sources are there");
        let fetch = ["-q", "-B", "dependency:copy-dependencies", "-DoutputDirectory=."];
        output(Command::new("mvn").args(fetch).current_dir(&jars));
        output(
            Command::new("javac")
                .args(["-Xlint:all,-path,-classfile", "-Werror", "-cp", "*", "-d", "."])
                .arg(format!("{JAVA}/Crowds.java"))
                .current_dir(&jars),
        );
        Self { jars, url: url.to_owned() }
    }

    /// The number that a scenario of `Crowds.java` prints.
    #[allow(dead_code, reason = "not every benchmark uses it")]
    pub(crate) fn run(&self, scenario: &str, crowd: usize) -> f64 {
        self.run_for_numbers(scenario, crowd)[0]
    }

    pub(crate) fn run_for_numbers(&self, scenario: &str, crowd: usize) -> Vec<f64> {
        let args = ["-cp", ".:*", "Crowds", &self.url, scenario, &crowd.to_string()];
        let printed = output(Command::new("java").args(args).current_dir(&self.jars));
        printed.split_whitespace().map(|word| word.parse().expect("it prints numbers")).collect()
    }
}

fn output(command: &mut Command) -> String {
    let output = command.output().expect("Redisson needs JDK 25 and Maven 3.10");
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}
