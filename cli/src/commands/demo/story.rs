//! Prints the steps of the demo, each with the elapsed time.

use std::time::Instant;

/// A printer for the steps of the demo.
pub struct Story {
    started: Instant,
    uses_stderr: bool,
}

impl Story {
    /// Starts the clock. With `uses_stderr`, steps go to standard error, which leaves standard output for
    /// JSON or YAML.
    pub fn new(uses_stderr: bool) -> Story {
        Story { started: Instant::now(), uses_stderr }
    }

    /// Prints one step: the elapsed time, a one-word label and a description.
    pub fn step(&self, label: &str, text: &str) {
        let line = format!("{:6.1} s  {label:<10} {text}", self.started.elapsed().as_secs_f64());
        self.print(&line);
    }

    /// Prints a divergence report, indented.
    pub fn report(&self, report: &str) {
        let indented: Vec<String> =
            report.lines().map(|line| format!("            {line}").trim_end().to_string()).collect();
        self.print(&format!("\n{}\n", indented.join("\n")));
    }

    /// Prints the last step.
    pub fn end(&self) {
        self.step("done", "stopping all processes; their data is removed unless you passed --keep");
    }

    fn print(&self, text: &str) {
        if self.uses_stderr {
            eprintln!("{text}");
        } else {
            println!("{text}");
        }
    }
}
