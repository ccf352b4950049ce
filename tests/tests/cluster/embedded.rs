//! Tests the background process that takes over the embedded cluster.

use heddle_tests::{Child, Embedded, program};
use std::fs::File;
use std::io::Read;
use std::process::{Command, Stdio};

#[test]
fn successor_closes_inherited_files() {
    let embedded = Embedded::default();
    let dir = embedded.path();
    std::fs::create_dir(&dir).unwrap();
    // The successor waits for this lock, so it is still running when it has closed the pipe.
    let lock = File::create(dir.join("lock")).unwrap();
    lock.lock().unwrap();
    let mut command = Command::new("sh");
    command.args(["-c", r#"exec "$0" take-over 3>&1 >/dev/null"#]).arg(program());
    command.env("XDG_DATA_HOME", dir.parent().unwrap()).env_remove("HEDDLE_CLUSTER");
    let mut successor = Child::spawn(command.stdout(Stdio::piped()));
    successor.stdout().read_to_end(&mut vec![]).unwrap();
    let is_running = std::fs::read_link(format!("/proc/{}/fd/1", successor.id())).is_ok();
    successor.kill();
    assert!(is_running, "the successor kept the pipe open until it exited");
}
