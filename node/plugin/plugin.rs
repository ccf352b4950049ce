//! The QEMU plugin that observes a replay for `heddle query`, `heddle profile` and `heddle hunt`.
//!
//! The plugin communicates with the node through files in QEMU's working directory:
//!
//! ```text
//! observer-job     the job                                          written by the node before QEMU starts
//! observer-traps   the causes of traps                              written by QEMU, and emptied by the plugin
//! observer-hits    the hits                                         written by the plugin
//! observer-pc      the final pc, as 8 bytes                         written by the node before it ends QEMU
//! observer-summary the summary, if the job asks for one             written by the plugin
//! observer-trace   the trace, which is a hunt's only output         written by the plugin, and emptied by the node
//! observer-counts  the profile, which is empty for a search         written last, and only if all went well
//! ```
//!
//! For a search with values, the node also creates the pipes `observer-stops` and `observer-commands`, which then carry
//! the hits.
//!
//! A recording with a chaos seed has no job. The node then sets `HEDDLE_PLUGIN_API`, and the plugin only serves the tap.
//!
//! Like the tap, the plugin has no standard library, so that it loads with any glibc. One thread runs all CPUs, and QEMU
//! calls the plugin only on that thread, or while it is paused.

#![no_std]

extern crate alloc;

mod accesses;
mod api;
mod blocks;
mod changes;
mod chaos;
mod cpus;
mod global;
mod internals;
mod probe;
mod processes;
mod public_api;
mod qemu;
mod races;
mod registers;
mod runtime;
mod segment;
mod summarizer;
mod switches;
mod tracer;

use accesses::{ACCESSES, Accesses};
use alloc::vec::Vec;
use blocks::{BLOCKS, Blocks};
use changes::Changes;
use core::ffi::{CStr, c_char, c_int, c_void};
use core::ptr::null_mut;
use global::Global;
use heddle_observe::hits::{HitLog, Window};
use heddle_observe::instructions::InstructionSet;
use heddle_observe::job::{Goal, Job};
use heddle_observe::words::to_words;
use qemu::{Info, Qemu};
use races::{RACES, Races};
use summarizer::{SUMMARIZER, Summarizer};
use tracer::TRACER;

type HitWriter = fn(&[u8]);
type Hits = HitLog<HitWriter>;

/// The variable with the version of the plugin API in a recording.
const CHAOS_API: &CStr = c"HEDDLE_PLUGIN_API";

/// The version of the plugin API. QEMU reads it after the library's constructor has set it.
#[unsafe(export_name = "qemu_plugin_version")]
static mut API_VERSION: c_int = 1;

/// The QEMU of the node's job.
// SAFETY: only QEMU's callbacks use it.
static OBSERVED: Global<Qemu> = unsafe { Global::new() };

#[used]
#[unsafe(link_section = ".init_array")]
static LOAD: extern "C" fn() = load;

extern "C" fn load() {
    let from_job = || to_words(runtime::read(c"observer-job")?.get(..8)?).pop();
    if let Some(version) = runtime::variable(CHAOS_API).or_else(from_job) {
        // SAFETY: no other thread knows the library yet.
        unsafe { API_VERSION = version as c_int };
    }
}

/// Starts to observe. Returns 0 on success.
///
/// # Safety
/// `info` must point to QEMU's `qemu_info_t`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qemu_plugin_install(
    id: u64,
    info: *const Info,
    _: c_int,
    _: *const *const c_char,
) -> c_int {
    // SAFETY: QEMU passes a valid structure.
    match install(id, unsafe { &*info }) {
        Ok(()) => 0,
        Err(missing) => {
            [b"Heddle's plugin cannot find ", missing.to_bytes(), b"\n"]
                .into_iter()
                .for_each(runtime::print_error);
            1
        }
    }
}

fn install(id: u64, info: &Info) -> Result<(), &'static CStr> {
    let api_version = match runtime::variable(CHAOS_API) {
        // The tap can do without the plugin, so a QEMU that lacks a function must still record.
        Some(version) => {
            chaos::start(info).ok();
            version
        }
        None => start_job(id, info)?,
    };
    let translated =
        if api_version >= 7 { translated as *const c_void } else { translated_with_id as *const c_void };
    // SAFETY: the callback has the signature of this API version. Earlier versions ignore the last argument.
    unsafe { api::qemu_plugin_register_vcpu_tb_trans_cb(id, translated, null_mut()) };
    Ok(())
}

/// Starts the observers of the node's job. Returns the version of the plugin API.
fn start_job(id: u64, info: &Info) -> Result<u64, &'static CStr> {
    let (job, mut span) =
        runtime::read(c"observer-job").and_then(|job| Job::decode(&job)).ok_or(c"its job")?;
    let qemu = Qemu::find(info, Some(&span))?;
    OBSERVED.set(qemu.clone());
    span.can_translate &= qemu.internals().is_some();
    span.events = Vec::new();
    switches::start(span.first_cpu)?;
    let api_version = span.api_version;
    if let Goal::Trace { reads_values_back } = job.goal {
        let qemu = if reads_values_back { qemu.without_reported_values() } else { qemu };
        return tracer::start(qemu, job.window, span).map(|()| api_version);
    }
    runtime::create_output(c"observer-hits");
    let window = if job.is_profiled { Window::ALL } else { job.window };
    let hits = match probe::start(qemu.clone(), window, &span)? {
        true => Hits::direct(probe::write_hits),
        false => Hits::new(job.window, runtime::write_output),
    };
    if let Some(variables) = &job.summarized {
        summarizer::start(Summarizer::new(qemu.clone(), variables, &span));
    }
    if let Goal::Accesses(filter) = job.goal {
        if job.follows_calls() {
            let no_hits: Hits = HitLog::new(job.window, |_| {});
            BLOCKS.set(Blocks::new(qemu.clone(), job.clone(), span.clone(), no_hits));
        }
        let changes = Changes::new(filter, &job, span);
        accesses::start(Accesses::new(qemu, filter, job, changes, hits));
    } else {
        if job.goal == Goal::Races {
            RACES.set(Races { qemu: qemu.clone(), is_cortex_m: span.is_cortex_m });
        }
        BLOCKS.set(Blocks::new(qemu, job, span, hits));
    }
    // SAFETY: the callback ignores its arguments, which differ between versions.
    unsafe { api::qemu_plugin_register_atexit_cb(id, finish, null_mut()) };
    Ok(api_version)
}

extern "C" fn translated_with_id(_: u64, block: *mut c_void) {
    translated(block);
}

extern "C" fn translated(block: *mut c_void) {
    let is_observed = OBSERVED.with(|qemu| {
        let Some(api) = qemu.public_api() else { return instrument(block) };
        let instructions = qemu.instructions(block);
        let ends_with_copy = qemu.instruction_set == InstructionSet::X86
            && instructions.last().is_some_and(|last| public_api::counter::is_x86_copy(&qemu.encoding(last)));
        api.counter.instrument(block, &instructions, ends_with_copy, || instrument(block));
    });
    if is_observed.is_none() {
        chaos::instrument(block);
    }
}

fn instrument(block: *mut c_void) {
    BLOCKS.with(|blocks| blocks.instrument(block));
    ACCESSES.with(|accesses| accesses.instrument(block));
    RACES.with(|races| races.instrument(block));
    SUMMARIZER.with(|summarizer| summarizer.instrument(block));
    TRACER.with(|tracer| tracer.instrument(block));
}

extern "C" fn finish() {
    let Some(pc) = runtime::read(c"observer-pc").and_then(|pc| to_words(&pc).pop()) else { return };
    let public_api = OBSERVED.with(|qemu| qemu.public_api()).flatten();
    public_api.inspect(|api| api.finish());
    ACCESSES.with(Accesses::finish);
    let mut counts = BLOCKS.with(|blocks| blocks.finish(pc)).unwrap_or_default();
    counts.lacks_internals = public_api.is_some();
    if let Some(calls) = BLOCKS.with(|blocks| blocks.calls.take()).flatten()
        && let Some(summary) = SUMMARIZER.with(|summarizer| summarizer.finish(calls.into_summary()))
    {
        runtime::create_output(c"observer-summary");
        runtime::write_output(&summary.encode());
    }
    if !runtime::has_failed() {
        runtime::create_output(c"observer-counts");
        runtime::write_output(&counts.encode());
    }
}
