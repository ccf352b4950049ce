//! Logs, files and builds that are not what was recorded, and the verdicts they come to.

use super::*;

/// A place in the middle of a log, behind the firmware, where `is_it`.
fn place(events: &[Event], is_it: impl Fn(&Event) -> bool) -> usize {
    let from = events.len() / 2;
    from + events[from..].iter().position(is_it).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_input_ends_in_the_right_verdict() {
    let (p, files) = (Processes::start(1, 10_000).await, Files::new());
    record(&p, "tick", &[], &files.tick(), b"").await.expect(0);
    let good = replay(&p, "tick", &[]).await;
    assert_eq!(good["verdict"], "match", "{good}");
    let (row, events) = (p.row("tick").await.unwrap(), events_of(&p, "tick").await);
    let store = &p.client.store;

    // The negative control: a true recording with one stored role flipped.
    let at = place(&events, |e| e.body == Body::Checkpoint(CheckpointKind::ClockWarpAccount));
    let mut wrong = events.clone();
    wrong[at].role = wrong[at].role.other();
    copy(store, &row, "role", &wrong, |e| e).await;
    let value = replay(&p, "role", &[]).await;
    assert_eq!(value["divergence"]["kind"], "wrong-role", "{value}");
    assert_eq!(value["divergence"]["position"]["event"].as_u64(), Some(at as u64));
    assert_eq!(value["divergence"]["expected"]["role"], "iothread");
    assert_eq!(value["role_mismatches"], 1);

    // Events that are not there, or at another place: QEMU waits for ever, and is stopped.
    let at = place(&events, |e| e.body == Body::Qemu(QemuEvent::Interrupt));
    let mut wrong = events.clone();
    wrong.remove(at);
    copy(store, &row, "removed", &wrong, |e| if e > at as u64 { e - 1 } else { e }).await;
    let value = replay(&p, "removed", &[]).await;
    assert_eq!(value["verdict"], "diverged", "{value}");
    assert!(value["divergence"]["position"]["icount"].as_u64() >= Some(events[at].icount), "{value}");

    let at = place(&events, |e| matches!(e.body, Body::Qemu(QemuEvent::CharWrite { .. })));
    let mut wrong = events.clone();
    let (x, y) = (wrong[at].body.clone(), wrong[at + 1].body.clone());
    (wrong[at].body, wrong[at + 1].body) = (y, x);
    if wrong[at].body != wrong[at + 1].body {
        copy(store, &row, "swapped", &wrong, |e| e).await;
        let value = replay(&p, "swapped", &[]).await;
        assert_eq!(value["verdict"], "diverged", "{value}");
    }

    // A flipped byte in a clock that the guest reads: QEMU notices nothing, the digest does.
    let is_read =
        |e: &Event| e.role == Role::Vcpu && matches!(e.body, Body::Clock { clock: ClockKind::Host, .. });
    let mut wrong = events.clone();
    for event in wrong.iter_mut().skip(events.len() / 2).filter(|event| is_read(event)) {
        if let Body::Clock { value, .. } = &mut event.body {
            *value ^= 1 << 34;
        }
    }
    copy(store, &row, "flipped", &wrong, |e| e).await;
    let value = replay(&p, "flipped", &[]).await;
    assert_eq!(value["verdict"], "diverged", "{value}");
    let diff = p.heddle(&["diff", "tick", "flipped", "-o", "json"]).await.expect(3).json();
    let first = events.iter().zip(&wrong).position(|(x, y)| x != y).unwrap();
    assert_eq!(diff["event"].as_u64(), Some(first as u64), "{diff}");
    let card = p.heddle(&["hunt", "tick", "--log", "flipped", "-o", "json"]).await.expect(3).json();
    // Its first effect: the guest's read of the clock, by a port.
    let found = card["finding"]["icount"].as_u64().unwrap();
    assert!(card["finding"]["instruction"].as_str().unwrap().starts_with("in"), "{card}");
    assert!(found >= events[first].icount, "{card}");

    // Another memory size, another kernel, another build, a path of its own.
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
            heddle_proto::EmulatorSpec::Builtin { .. } => panic!("it is QEMU's"),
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
    let said = p.heddle(&["replay", "path"]).await.expect(1);
    assert!(
        said.err.contains("/etc/shadow") && said.err.contains("not allowed in a recording"),
        "{}",
        said.err
    );
    // A log that was cut in an event: what is left of it could not be decoded.
    let half = events.len() / 2;
    let mut wrong = events[..half].to_vec();
    wrong.push(Event { body: Body::Qemu(QemuEvent::Raw { data: vec![0, 0, 1] }), ..events[half].clone() });
    let (other, name) = with("in-an-event", &|_| {});
    let kept = heddle_proto::v1::RecordingRow { snapshots: vec![], ..other };
    copy(store, &kept, &name, &wrong, |e| e).await;
    let said = p.heddle(&["replay", "in-an-event"]).await.expect(1);
    assert!(said.err.contains(&format!("event {half} could not be decoded")), "{}", said.err);
    let (other, name) = with("build", &|m| m.build = "qemu-x86_64-7.2.99-0123456789ab".into());
    copy(store, &other, &name, &events, |e| e).await;
    let said = p.heddle(&["replay", "build"]).await.expect(6);
    assert!(said.err.contains("7.2.99"), "{}", said.err);

    // The constant of one instruction differs: found at that instruction.
    let mut image = guest::TICK_ELF.to_vec();
    let at = image.windows(4).position(|part| part == 1_664_525u32.to_le_bytes()).unwrap();
    image[at] ^= 4;
    let changed = files.0.path().join("changed.elf");
    std::fs::write(&changed, image).unwrap();
    let with = format!("tick.elf={}", changed.display());
    let card = p.heddle(&["hunt", "tick", "--with", &with, "-o", "json"]).await.expect(3).json();
    assert!(card["finding"]["instruction"].as_str().unwrap().starts_with("imul"), "{card}");
    assert!(card["finding"]["differs"][0].as_str().unwrap().starts_with("EAX"), "{card}");
    assert_eq!(qemus(&p.cluster.dir().display().to_string()), Vec::<u32>::new());
}
