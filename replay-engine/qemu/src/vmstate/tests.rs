//! Tests for assembling and parsing VM states, including corrupt ones.

use super::assemble::put_name;
use super::*;
use crate::capabilities::Capabilities;
use proptest::prelude::*;
use serde_json::Value;

/// Builds a state with two RAM blocks and one device, in QEMU's format.
fn state(timer: u64, offset: u64) -> Vec<u8> {
    let section = |id: u32, name: &str| {
        let mut out = vec![0x04];
        out.extend_from_slice(&id.to_be_bytes());
        put_name(&mut out, name);
        out.extend_from_slice(&[0, 0, 0, 0, 0, 0, 0, 1]);
        out
    };
    let mut rest = section(2, "timer");
    rest.extend_from_slice(&timer.to_be_bytes());
    rest.extend_from_slice(&offset.to_be_bytes());
    rest.extend_from_slice(&[1, 2, 3]);
    rest.extend_from_slice(&[0x7e, 0, 0, 0, 2, 0x00]);
    let json = serde_json::json!({ "devices": [{
        "name": "timer", "instance_id": 0, "fields": [
            { "name": "icount", "size": 8 },
            { "name": "cpu_clock_offset", "size": 8 },
            { "name": "list", "array_len": 3, "size": 1 },
        ],
    }] })
    .to_string();
    let mut description = vec![0x06];
    description.extend_from_slice(&(json.len() as u32).to_be_bytes());
    description.extend_from_slice(json.as_bytes());
    let mut ram_header = 1u32.to_be_bytes().to_vec();
    put_name(&mut ram_header, RAM);
    ram_header.extend_from_slice(&[0, 0, 0, 0, 0, 0, 0, 4]);
    let parts = WithoutRam { head: MAGIC.to_vec(), ram_header, rest, description };
    let page = vec![9u8; PAGE];
    let ram = [("pc.ram".to_string(), 3 * PAGE as u64), ("pc.rom".to_string(), PAGE as u64)];
    let mut out = vec![];
    assemble(&mut out, &parts, &ram, |block, index| (block == 0 && index == 2).then_some(&page[..])).unwrap();
    out
}

fn with_list_described_as(entries: impl IntoIterator<Item = Value>) -> Vec<u8> {
    let mut parts = VmState::parse(&state(5, 77)).unwrap().without_ram();
    let mut json: Value = serde_json::from_slice(&parts.description[5..]).unwrap();
    json["devices"][0]["fields"].as_array_mut().unwrap().splice(2.., entries);
    let json = json.to_string();
    parts.description = [&[6][..], &(json.len() as u32).to_be_bytes(), json.as_bytes()].concat();
    let mut bytes = vec![];
    assemble(&mut bytes, &parts, &[], |_, _| None).unwrap();
    bytes
}

/// QEMU 7.2 gives each element of such an array an index, 10.0 all but the last, and 11.1 none.
#[test]
fn keeps_every_element_of_an_array_that_is_described_one_by_one() {
    for (indexed, described) in
        [(3, ["[0]", "[1]", "[2]"]), (2, ["[0]", "[1]", ""]), (0, ["[0:]", "[1:]", ""])]
    {
        let element = |index: usize| serde_json::json!({ "name": "list", "size": 1, "index": (index < indexed).then_some(index) });
        let bytes = with_list_described_as((0..3).map(element));
        let parsed = VmState::parse(&bytes).unwrap();
        assert_eq!(
            described.map(|index| parsed.number(&format!("timer.0#list{index}"))),
            [1, 2, 3].map(Some)
        );
        let parsed = VmState::parse_with(&bytes, Naming::Indexed).unwrap();
        assert_eq!(
            [0, 1, 2].map(|index| parsed.number(&format!("timer.0#list[{index}]"))),
            [1, 2, 3].map(Some)
        );
        assert_eq!(parsed.leaves(), VmState::parse(&state(5, 77)).unwrap().leaves());
    }
}

/// QEMU 10.0 describes the pointers of `s390_css` like this, and released digests contain these paths.
#[test]
fn entries_of_different_shapes_keep_their_described_paths() {
    let bytes = with_list_described_as([
        serde_json::json!({ "name": "list", "size": 1, "array_len": 2 }),
        serde_json::json!({ "name": "list", "size": 1, "struct": { "fields": [{ "name": "id", "size": 1 }] } }),
    ]);
    let parsed = VmState::parse(&bytes).unwrap();
    assert_eq!(
        ["[0]", "[1]", "/id"].map(|end| parsed.number(&format!("timer.0#list{end}"))),
        [1, 2, 3].map(Some)
    );
}

/// Old ARM CPUs have 1 KiB pages, and Alpha and OpenRISC have 8 KiB pages. ARM also writes its page size
/// after the machine type.
#[test]
fn converts_any_target_page_size_to_4_kib() {
    for size in [1024u32, 4096, 8192] {
        let plain = state(5, 77);
        let name = "configuration/target-page-bits";
        let parsed = VmState::parse(&plain).unwrap();
        let mut parts = parsed.without_ram();
        parts.head.extend_from_slice(&[7, 0, 0, 0, 4]);
        parts.head.extend_from_slice(b"virt\x05");
        put_name(&mut parts.head, name);
        parts.head.extend_from_slice(&[0, 0, 0, 1, 0, 0, 0, 10]);
        let mut json: Value = serde_json::from_slice(&parts.description[5..]).unwrap();
        json["page_size"] = size.into();
        json["configuration"] = serde_json::json!({ "vmsd_name": "configuration", "subsections": [{
            "vmsd_name": name, "fields": [{ "name": "page_bits", "size": 4 }],
        }] });
        let text = serde_json::json!({ "configuration": json["configuration"], "page_size": size, "devices": json["devices"] });
        let text = text.to_string();
        parts.description = [&[6][..], &(text.len() as u32).to_be_bytes(), text.as_bytes()].concat();
        let page: Vec<u8> = (0..PAGE).map(|at| (at / 1000) as u8).collect();
        let ram = [("pc.ram".to_string(), 4 * PAGE as u64), ("pc.rom".to_string(), 2 * PAGE as u64)];
        let page_at = |block: usize, index: usize| (block == 0 && index == 2).then_some(&page[..]);
        let mut bytes = vec![];
        assemble(&mut bytes, &parts, &ram, page_at).unwrap();
        let state = VmState::parse(&bytes).unwrap();
        assert_eq!(state.page(0, 2), Some(&page[..]), "{size}");
        assert!([0, 1].iter().all(|index| state.page(0, *index).is_none_or(|page| page == [0; PAGE])));
        assert_eq!(state.number("configuration#target-page-bits/page_bits"), Some(10));
        let mut again = vec![];
        assemble(&mut again, &state.without_ram(), &ram, |block, page| state.page(block, page)).unwrap();
        assert_eq!(again, bytes, "{size}");
    }
}

/// QEMU saves s390x storage attributes in a number of pieces that depends on timing, and most pieces are
/// empty.
#[test]
fn storage_attributes_digest_ignores_piece_boundaries() {
    let with = |pieces: &[&[u8]]| {
        let plain = state(5, 77);
        let parsed = VmState::parse(&plain).unwrap();
        let mut parts = parsed.without_ram();
        let mut sections = vec![];
        for (at, piece) in pieces.iter().enumerate() {
            sections.extend_from_slice(&[if at == 0 { 1 } else { 2 }, 0, 0, 0, 9]);
            if at == 0 {
                put_name(&mut sections, "s390-storage_attributes");
                sections.extend_from_slice(&[0, 0, 0, 0, 0, 0, 0, 0]);
            }
            sections.extend_from_slice(piece);
            sections.extend_from_slice(&[0x7e, 0, 0, 0, 9]);
        }
        parts.rest = [&sections[..], &parts.rest].concat();
        let ram = [("pc.ram".to_string(), 3 * PAGE as u64), ("pc.rom".to_string(), PAGE as u64)];
        let mut bytes = vec![];
        assemble(&mut bytes, &parts, &ram, |block, page| parsed.page(block, page)).unwrap();
        VmState::parse(&bytes).unwrap().leaves()
    };
    let more = 0x5002u64.to_be_bytes();
    let end = 1u64.to_be_bytes();
    let done = [8u64, 1].map(u64::to_be_bytes).concat();
    let values = [&more[..], &2u64.to_be_bytes(), &[3, 0], &end].concat();
    let once = with(&[&end, &values, &done]);
    assert_eq!(once, with(&[&end, &end, &values, &end, &done]));
    assert_ne!(once, with(&[&end, &end, &done]));
}

/// QEMU keeps a counter in a pseries guest's memory of how often the host has scheduled the vCPU. The digest
/// must ignore that counter.
#[test]
fn ignores_pseries_dispatch_count() {
    let with = |counter: u8, other: u8| {
        let plain = state(5, 77);
        let mut parts = VmState::parse(&plain).unwrap().without_ram();
        let text = String::from_utf8(parts.description[5..].to_vec()).unwrap();
        let text =
            text.replace("\"name\":\"timer\"", "\"name\":\"spapr_cpu\"").replace("icount", "vpa/vpa_addr");
        parts.description = [&[6][..], &(text.len() as u32).to_be_bytes(), text.as_bytes()].concat();
        // Rename the timer device to `spapr_cpu`, and make its first field the address of the Virtual
        // Processor Area, which holds the dispatch counter.
        let name = b"\x05timer";
        let rest = parts.rest;
        let at = rest.windows(name.len()).position(|here| here == name).unwrap();
        parts.rest = [&rest[..at], b"\x09spapr_cpu", &rest[at + name.len()..]].concat();
        let at = parts.rest.windows(8).position(|here| here == 5u64.to_be_bytes()).unwrap();
        parts.rest[at..at + 8].copy_from_slice(&0x1040u64.to_be_bytes());
        let mut page = [7; PAGE];
        (page[0x143], page[0x144]) = (counter, other);
        let ram = [("ppc_spapr.ram".to_string(), 2 * PAGE as u64)];
        let mut bytes = vec![];
        assemble(&mut bytes, &parts, &ram, |_, index| (index == 1).then_some(&page[..])).unwrap();
        VmState::parse(&bytes).unwrap().page(0, 1).unwrap().to_vec()
    };
    assert_eq!(with(1, 7), with(250, 7));
    assert_eq!(with(1, 7)[0x13f..0x145], [7, 0, 0, 0, 0, 7]);
    assert_ne!(with(1, 7), with(1, 8));
}

/// In QEMU 7, the JSON description gives a size of one byte for each of the 256 pointers in `s390_css`,
/// although the saved data of one pointer is longer.
#[test]
fn wrongly_described_device_becomes_one_field() {
    let plain = state(5, 77);
    let parsed = VmState::parse(&plain).unwrap();
    let mut parts = parsed.without_ram();
    let text = String::from_utf8(parts.description[5..].to_vec()).unwrap();
    let text = text.replace("\"array_len\":3", "\"array_len\":2");
    parts.description = [&[6][..], &(text.len() as u32).to_be_bytes(), text.as_bytes()].concat();
    let ram = [("pc.ram".to_string(), 3 * PAGE as u64), ("pc.rom".to_string(), PAGE as u64)];
    let mut bytes = vec![];
    assemble(&mut bytes, &parts, &ram, |block, page| parsed.page(block, page)).unwrap();
    let state = VmState::parse(&bytes).unwrap();
    let data = [&5u64.to_be_bytes()[..], &77u64.to_be_bytes(), &[1, 2, 3]].concat();
    assert_eq!(state.fields.len(), 1);
    assert_eq!(state.field("timer.0#0"), Some(&data[..]));
}

/// QEMU saves a pseries hashed page table in a number of pieces that depends on timing.
#[test]
fn hash_table_digest_ignores_piece_boundaries() {
    let piece = |kind: u8, data: &[u8]| {
        let mut out = vec![kind, 0, 0, 0, 9];
        if kind == 1 {
            put_name(&mut out, "spapr/htab");
            out.extend_from_slice(&[0, 0, 0, 0, 0, 0, 0, 1]);
        }
        out.extend_from_slice(data);
        out.extend_from_slice(&[0x7e, 0, 0, 0, 9]);
        out
    };
    let entry = |number: u8| [number; 16];
    let head = [0, 0, 0, 0];
    let end = [0; 8];
    let whole = [&head[..], &[0, 0, 0, 4, 0, 2, 0, 1], &entry(1), &entry(2), &end].concat();
    let first = [&head[..], &[0, 0, 0, 4, 0, 1, 0, 0], &entry(1), &end].concat();
    let second = [&head[..], &[0, 0, 0, 5, 0, 2, 0, 0], &entry(9), &entry(3), &end].concat();
    let third = [&head[..], &[0, 0, 0, 5, 0, 1, 0, 1], &entry(2), &end].concat();
    let leaves = |pieces: &[Vec<u8>]| {
        let plain = state(5, 77);
        let parsed = VmState::parse(&plain).unwrap();
        let mut parts = parsed.without_ram();
        let pieces: Vec<u8> = pieces.concat();
        parts.rest.splice(0..0, pieces);
        let mut bytes = vec![];
        assemble(&mut bytes, &parts, &[("ram".into(), PAGE as u64)], |_, _| None).unwrap();
        VmState::parse(&bytes).unwrap().leaves()
    };
    let shift = piece(1, &[0, 0, 0, 18]);
    let once = leaves(&[shift.clone(), piece(3, &whole)]);
    assert_eq!(once, leaves(&[shift.clone(), piece(2, &first), piece(2, &second), piece(3, &third)]));
    assert_ne!(once, leaves(&[shift, piece(3, &first)]));
}

#[test]
fn state_round_trips() {
    let bytes = state(5, 77);
    let state = VmState::parse(&bytes).unwrap();
    assert_eq!(state.ram.iter().map(|block| block.pages.len()).collect::<Vec<_>>(), [3, 1]);
    assert_eq!(
        (state.page(0, 2).map(|page| page[0]), state.page(0, 1), state.page(1, 0)),
        (Some(9), None, None)
    );
    assert_eq!(state.number("timer.0#icount"), Some(5));
    assert_eq!(state.field("timer.0#list[2]"), Some(&[3u8][..]));
    let mut again = vec![];
    let ram: Vec<(String, u64)> = state.ram.iter().map(|block| (block.name.clone(), block.bytes)).collect();
    assemble(&mut again, &state.without_ram(), &ram, |block, page| state.page(block, page)).unwrap();
    assert_eq!(again, bytes);
}

/// QEMU 10 writes a migration command just before the last RAM section.
#[test]
fn moves_command_after_ram() {
    let bytes = state(5, 77);
    let end = [0, 0, 0, 0, 0, 0, 0, 0x10, 0x7e, 0, 0, 0, 1];
    let ends: Vec<usize> = (0..bytes.len()).filter(|at| bytes[..*at].ends_with(&end)).collect();
    let with_command = |at: usize| {
        let mut with = bytes.clone();
        with.splice(at..at, [0x08, 0, 0x0b, 0, 2, 7, 7]);
        with
    };
    assert_eq!(ends.len(), 2);
    let mut with = with_command(ends[0]);
    let parsed = VmState::parse(&with).unwrap();
    assert_eq!(parsed.leaves(), VmState::parse(&bytes).unwrap().leaves());
    let mut again = vec![];
    let ram: Vec<(String, u64)> = parsed.ram.iter().map(|block| (block.name.clone(), block.bytes)).collect();
    assemble(&mut again, &parsed.without_ram(), &ram, |block, page| parsed.page(block, page)).unwrap();
    assert!(again == with_command(ends[1]), "the command does not follow the last RAM section");
    with.truncate(ends[0] + 5);
    assert!(VmState::parse(&with).is_err());
}

#[test]
fn excluded_fields_do_not_affect_digest() {
    let leaves = |timer, offset| VmState::parse(&state(timer, offset)).unwrap().leaves();
    assert_eq!(leaves(5, 77), leaves(5, 78));
    assert_ne!(leaves(5, 77), leaves(6, 77));
    assert!(is_excluded("0000:00:01.1/ide.0#bmdma[1]/migration_retry_nsector"));
    assert!(!is_excluded("0000:00:01.1/ide.0#bmdma[1]/status"));
}

/// While recording, the guest may be paused for a snapshot before or after a pending interrupt wakes its
/// halted vCPU. In a replay, the vCPU has always woken up by then. Both states must have the same digest.
#[test]
fn halted_cpu_with_pending_interrupt_counts_as_running() {
    let bytes = state(5, 77);
    let leaves = |halted: usize, pending: usize| {
        let mut state = VmState::parse(&bytes).unwrap();
        // Add two fields that reuse bytes of the icount field, whose value is 5. Its last byte is non-zero
        // and serves as true, and the byte before it is zero and serves as false.
        let five = state.fields["timer.0#icount"].end - 1;
        state.fields.insert("cpu_common.0#halted".into(), five - halted..five - halted + 1);
        state.fields.insert("cpu_common.0#interrupt_request".into(), five - pending..five - pending + 1);
        state.leaves()
    };
    let yes = 0;
    let no = 1;
    assert_eq!(leaves(yes, yes), leaves(no, yes));
    assert_ne!(leaves(yes, no), leaves(no, no));
    assert_ne!(leaves(no, yes), leaves(no, no));
}

#[test]
fn only_a_pending_poll_explains_an_interrupt_request() {
    const PATH: &str = "cpu_common.0#interrupt_request";
    let awaits = |requests: [u8; 2], device: &str| {
        let bytes = requests.map(|request| state(request.into(), 77));
        let [first, second] = bytes.each_ref().map(|bytes| {
            let mut state = VmState::parse(bytes).unwrap();
            let icount = state.fields["timer.0#icount"].clone();
            state.fields.extend([(PATH.into(), icount), (format!("{device}.0#id"), 0..1)]);
            state
        });
        first.awaits_apic_poll(&second, PATH)
    };
    assert!(awaits([0x10, 0x2], "apic") && awaits([0x50, 0x52], "apic"));
    for requests in [[0, 0x2], [0x2, 0x10], [0x10, 0], [0x10, 0x42], [0x12, 0x2]] {
        assert!(!awaits(requests, "apic"), "{requests:x?}");
    }
    assert!(!awaits([0x10, 0x2], "gic"));
}

proptest! {
    #[test]
    fn corrupt_state_does_not_panic_and_truncated_state_is_rejected(at in any::<prop::sample::Index>(), bit in 0u8..8, cut in any::<prop::sample::Index>()) {
        let mut bytes = state(5, 77);
        let at = at.index(bytes.len());
        bytes[at] ^= 1 << bit;
        let _ = VmState::parse(&bytes);
        bytes.truncate(cut.index(bytes.len()));
        prop_assert!(VmState::parse(&bytes).is_err());
    }
}

/// Builds a state with the given devices, whose fields are all 64-bit numbers.
fn state_with_devices(devices: &[(&str, &[(&str, u64)])]) -> WithoutRam {
    let mut rest = vec![];
    let mut described = vec![];
    for ((name, fields), id) in devices.iter().zip(2..) {
        rest.extend([4, 0, 0, 0, id]);
        put_name(&mut rest, name);
        rest.extend(1u64.to_be_bytes());
        rest.extend(fields.iter().flat_map(|(_, number)| number.to_be_bytes()));
        rest.extend([END, 0, 0, 0, id]);
        let fields =
            Vec::from_iter(fields.iter().map(|(name, _)| serde_json::json!({ "name": name, "size": 8 })));
        described.push(serde_json::json!({ "name": name, "instance_id": 0, "fields": fields }));
    }
    rest.push(0);
    let text = serde_json::json!({ "devices": described }).to_string();
    let description = [&[6][..], &(text.len() as u32).to_be_bytes(), text.as_bytes()].concat();
    WithoutRam { rest, description, ..VmState::parse(&state(0, 0)).unwrap().without_ram() }
}

#[test]
fn compensates_for_changes_made_by_loading() {
    let server = |msr| state_with_devices(&[("cpu", &[("env.msr", msr), ("slb/env.slb", 0)])]);
    assert_eq!(server(0x3000).for_loading(Capabilities::new("10.0.2", "ppc64")), Ok(server(0x2000)));
    assert_eq!(server(0x2000).for_loading(Capabilities::new("10.0.2", "ppc64")), Ok(server(0x3000)));
    let cpu = ("cpu", &[("env.msr", 0x3000)][..]);
    let keys = |data| state_with_devices(&[cpu, ("s390-skeys", &[("data", data)])]);
    assert_eq!(
        keys(1).for_loading(Capabilities::new("10.0.2", "ppc64")).unwrap().rest,
        state_with_devices(&[cpu]).rest
    );
    for (same, version) in [(server(0x3000), "7.2.0"), (server(1 << 60), "10.0.2"), (keys(2), "10.0.2")] {
        assert_eq!(same.clone().for_loading(Capabilities::new(version, "ppc64")), Ok(same));
    }
}

/// Collects the pages that [`extract_pages`] finds.
#[derive(Default)]
struct Collected(BTreeMap<(String, u32), [u8; PAGE]>);

impl PageSink for Collected {
    fn buffer(&mut self, block: &(String, u64), page: u32) -> &mut [u8; PAGE] {
        self.0.entry((block.0.clone(), page)).or_insert([0; PAGE])
    }
}

/// Returns whether the pages of `bytes` can be extracted, after checking the result against the parser.
fn extracts_as_parsed(bytes: &[u8]) -> bool {
    let mut pages = Collected::default();
    let Some(rest) = extract_pages(bytes, &mut pages) else { return false };
    let Ok(stripped) = VmState::parse(&rest) else { return false };
    let whole = VmState::parse(bytes).unwrap();
    assert_eq!(stripped.without_ram(), whole.without_ram());
    for (index, block) in whole.ram.iter().enumerate() {
        for page in 0..block.pages.len() {
            let extracted = pages.0.remove(&(block.name.clone(), page as u32));
            assert_eq!(extracted.as_ref().map(|page| &page[..]), whole.page(index, page));
        }
    }
    assert!(pages.0.is_empty());
    true
}

#[test]
fn extracted_pages_are_those_of_the_parser_after_any_damage() {
    let bytes = state(5, 77);
    assert!(extracts_as_parsed(&bytes));
    for at in (0..bytes.len()).filter(|at| bytes[*at] != 9) {
        assert!(!extracts_as_parsed(&bytes[..at]));
        for bit in 0..8 {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1 << bit;
            extracts_as_parsed(&damaged);
        }
    }
}
