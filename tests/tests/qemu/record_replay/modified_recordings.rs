//! Tests the verdicts for logs, files and emulator versions that differ from the recorded ones.

use super::*;

/// Returns the index of the first matching event in the second half of a log, which is after the firmware has
/// run.
fn find_late_event(events: &[Event], is_match: impl Fn(&Event) -> bool) -> usize {
    let from = events.len() / 2;
    from + events[from..].iter().position(is_match).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn modified_recordings_get_the_right_verdict() {
    let p = Processes::start(1, 10_000).await;
    let files = Files::new();
    record(&p, "tick", &[], &files.tick(), b"").await.expect(0);
    let good = replay(&p, "tick", &[]).await;
    assert_eq!(good["verdict"], "match", "{good}");
    let row = p.row("tick").await.unwrap();
    let events = events_of(&p, "tick").await;
    let store = &p.client.store;

    // Attribute one event to the wrong QEMU thread, in an otherwise correct recording.
    let at = find_late_event(&events, |e| e.body == Body::Checkpoint(CheckpointKind::ClockWarpAccount));
    let mut modified = events.clone();
    modified[at].role = modified[at].role.other();
    copy(store, &row, "role", &modified, |e| e).await;
    let value = replay(&p, "role", &[]).await;
    assert_eq!(value["divergence"]["kind"], "wrong-role", "{value}");
    assert_eq!(value["divergence"]["position"]["event"].as_u64(), Some(at as u64));
    assert_eq!(value["divergence"]["expected"]["role"], "iothread");
    assert_eq!(value["role_mismatches"], 1);

    // With a missing or reordered event, QEMU waits forever, and the node must stop it.
    let at = find_late_event(&events, |e| e.body == Body::Qemu(QemuEvent::Interrupt));
    let mut modified = events.clone();
    modified.remove(at);
    copy(store, &row, "removed", &modified, |e| if e > at as u64 { e - 1 } else { e }).await;
    let value = replay(&p, "removed", &[]).await;
    assert_eq!(value["verdict"], "diverged", "{value}");
    assert!(value["divergence"]["position"]["icount"].as_u64() >= Some(events[at].icount), "{value}");

    let at = find_late_event(&events, |e| matches!(e.body, Body::Qemu(QemuEvent::CharWrite { .. })));
    let mut modified = events.clone();
    // The record of the written bytes comes in between.
    let next = at + 2;
    let x = modified[at].body.clone();
    let y = modified[next].body.clone();
    (modified[at].body, modified[next].body) = (y, x);
    if modified[at].body != modified[next].body {
        copy(store, &row, "swapped", &modified, |e| e).await;
        let value = replay(&p, "swapped", &[]).await;
        assert_eq!(value["verdict"], "diverged", "{value}");
    }

    // Flip a bit in the clock values that the guest reads. QEMU does not notice, but the digest differs.
    let is_read =
        |e: &Event| e.role == Role::Vcpu && matches!(e.body, Body::Clock { clock: ClockKind::Host, .. });
    let mut modified = events.clone();
    for event in modified.iter_mut().skip(events.len() / 2).filter(|event| is_read(event)) {
        if let Body::Clock { value, .. } = &mut event.body {
            *value ^= 1 << 34;
        }
    }
    copy(store, &row, "flipped", &modified, |e| e).await;
    let value = replay(&p, "flipped", &[]).await;
    assert_eq!(value["verdict"], "diverged", "{value}");
    let diff = p.heddle(&["diff", "tick", "flipped", "-o", "json"]).await.expect(3).json();
    let first = events.iter().zip(&modified).position(|(x, y)| x != y).unwrap();
    assert_eq!(diff["event"].as_u64(), Some(first as u64), "{diff}");
    let report = p.heddle(&["hunt", "tick", "--log", "flipped", "-o", "json"]).await.expect(3).json();
    // The first instruction that the changed clock value affects is the `in` with which the guest reads the
    // clock.
    let found = report["finding"]["icount"].as_u64().unwrap();
    assert!(report["finding"]["instruction"].as_str().unwrap().starts_with("in"), "{report}");
    assert!(found >= events[first].icount, "{report}");

    // Change the manifest: a different memory size, a host path, and an unknown emulator version.
    let with = |name: &str, change: &dyn Fn(&mut Manifest)| {
        let mut manifest = Manifest::decode(&row.manifest).unwrap();
        change(&mut manifest);
        (
            heddle_proto::v1::RecordingRow { manifest: manifest.encode().into(), ..row.clone() },
            name.to_string(),
        )
    };
    fn arguments(manifest: &mut Manifest) -> &mut Vec<String> {
        match &mut manifest.emulator {
            heddle_proto::EmulatorSpec::Qemu(spec) => &mut spec.arguments,
            heddle_proto::EmulatorSpec::Builtin { .. } => panic!("expected a QEMU recording"),
        }
    }
    let (other, name) = with("memory", &|m| {
        let size = arguments(m).iter().position(|argument| argument == "16").unwrap();
        arguments(m)[size] = "24".into();
    });
    copy(store, &other, &name, &events, |e| e).await;
    assert_eq!(replay(&p, "memory", &[]).await["verdict"], "diverged");
    let (other, name) = with("path", &|m| arguments(m).extend(["-initrd".into(), "/etc/shadow".into()]));
    copy(store, &other, &name, &events, |e| e).await;
    let output = p.heddle(&["replay", "path"]).await.expect(1);
    assert!(
        output.err.contains("/etc/shadow") && output.err.contains("not allowed in a recording"),
        "{}",
        output.err
    );
    // A log that was truncated in the middle of an event ends with bytes that could not be decoded.
    let half = events.len() / 2;
    let mut modified = events[..half].to_vec();
    modified.push(Event { body: Body::Qemu(QemuEvent::Raw { data: vec![0, 0, 1] }), ..events[half].clone() });
    let (other, name) = with("in-an-event", &|_| {});
    let kept = heddle_proto::v1::RecordingRow { snapshots: vec![], ..other };
    copy(store, &kept, &name, &modified, |e| e).await;
    let output = p.heddle(&["replay", "in-an-event"]).await.expect(1);
    assert!(output.err.contains(&format!("event {half} could not be decoded")), "{}", output.err);
    let (other, name) = with("build", &|m| m.build = "qemu-x86_64-7.2.99-0123456789ab".into());
    copy(store, &other, &name, &events, |e| e).await;
    let output = p.heddle(&["replay", "build"]).await.expect(0);
    assert!(
        output.out.contains("7.2.99-0123456789ab, which made the recording, is not installed"),
        "{}",
        output.out
    );
    let (other, name) = with("target", &|m| m.build = "qemu-vax-7.2.99-0123456789ab".into());
    copy(store, &other, &name, &events, |e| e).await;
    let output = p.heddle(&["replay", "target"]).await.expect(6);
    assert!(output.err.contains("7.2.99"), "{}", output.err);

    // Change the constant of one instruction. The hunt must find that instruction.
    let mut image = guest::TICK_ELF.to_vec();
    let at = image.windows(4).position(|part| part == 1_664_525u32.to_le_bytes()).unwrap();
    image[at] ^= 4;
    let changed = files.0.path().join("changed.elf");
    std::fs::write(&changed, image).unwrap();
    let with = format!("tick.elf={}", changed.display());
    let report = p.heddle(&["hunt", "tick", "--with", &with, "-o", "json"]).await.expect(3).json();
    assert!(report["finding"]["instruction"].as_str().unwrap().starts_with("imul"), "{report}");
    assert!(report["finding"]["differs"][0].as_str().unwrap().starts_with("EAX"), "{report}");
    assert_eq!(qemu_pids(&p.cluster.dir().display().to_string()), Vec::<u32>::new());
}
