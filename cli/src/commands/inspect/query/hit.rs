//! Prints the hits of a query, one per line.

use crate::args::Format;
use crate::catalog::recordings::Recording;
use crate::output::divergence::debug_command;
use crate::output::source::backtrace_lines;
use crate::output::values::{ValuesView, values_text};
use crate::output::{self, counted, grouped, plain};
use anyhow::Result;
use heddle_proto::RecordingId;
use heddle_proto::finding::shell_quote;
use heddle_proto::query::values::{HitValues, Overwritten};
use heddle_proto::query::{Frame, Hex, Hit, HitKind};
use heddle_proto::question::Match;
use serde::Serialize;
use serde_json::{Value, json};

/// One line of the JSON output. A key is null if it is unknown or does not apply.
#[derive(Serialize)]
pub(super) struct HitView<'a> {
    /// The recording's name.
    recording: &'a str,
    /// The recording's id.
    id: RecordingId,
    /// The number of instructions before the event. For console text, the position at which the text is complete.
    icount: u64,
    /// `read`, `write`, `device-write`, `call`, `line`, `syscall`, `interrupt`, `exception` or `console`.
    kind: Value,
    /// The number of the CPU. Like `pc`, it is `None` for a write that no instruction has caused.
    cpu: Option<u32>,
    /// The address of the instruction. For a call, this is the function's first instruction.
    pc: Option<Hex>,
    /// The function at `pc`.
    function: Option<&'a str>,
    /// The Linux module at `pc`.
    module: Option<&'a str>,
    /// The source file at `pc`.
    file: Option<&'a str>,
    /// The source line at `pc`.
    line: Option<u32>,
    /// The address of an access. For a trap, the faulting address, or RISC-V's trap value unless that is 0.
    address: Option<Hex>,
    /// The size of an access.
    bytes: Option<u64>,
    /// The value that was read or written, in the guest's byte order, or the cause of a trap: `mcause`
    /// on RISC-V, the vector on x86, the ESR or fault status on Arm, and the exception number on a Cortex-M.
    value: Option<Hex>,
    /// The console line, the name of a system call, the cause of a trap, or the source of a write that is not a store.
    text: Option<&'a str>,
    /// The frame of a call's caller.
    caller: Option<&'a Frame>,
    /// The frame of a trap's handler.
    handler: Option<&'a Frame>,
    #[serde(flatten)]
    values: ValuesView,
    /// The frames of the stack with `--backtrace`, innermost first.
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    backtrace: &'a [Frame],
    /// The query that leads to the writer, if the backtrace has an overwritten return address.
    #[serde(skip_serializing_if = "Option::is_none")]
    find_writer: Option<String>,
    /// The command that opens gdb at the hit.
    next: String,
    /// The page in the web UI, if the cluster has a public URL.
    #[serde(skip_serializing_if = "Option::is_none")]
    url: Option<String>,
}

/// The way in which hits are printed.
#[derive(Clone, Copy)]
pub(super) struct Layout<'a> {
    /// Whether each line of text starts with the recording's name.
    pub shows_recording: bool,
    /// Whether the hits are executions of a source line, which arrive as calls.
    pub is_line: bool,
    pub format: Format,
    /// The values of `--symbols`, which a suggested query repeats.
    pub symbols: &'a [String],
}

/// Prints hits of one recording, each with its values.
pub(super) fn print(hits: &[Match], recording: &Recording, layout: Layout) -> Result<()> {
    let Layout { shows_recording, is_line, format, symbols } = layout;
    let id = recording.id();
    let name = &recording.manifest.name;
    let prefix = if shows_recording { format!("{}  ", plain(name)) } else { String::new() };
    let width = grouped(recording.row.committed_icount).len();
    let no_values = HitValues::default();
    let line = |Match { hit, values }: &Match| {
        let values = values.as_ref().unwrap_or(&no_values);
        let find_writer =
            values.overwritten.as_ref().map(|search| writer_command(search, id, hit.icount, symbols));
        Ok(match format {
            Format::Json | Format::Yaml => serde_json::to_string(&HitView {
                find_writer,
                ..view(hit, id, name).with_values(values, is_line)
            })?,
            Format::Name => format!("{prefix}{}", hit.icount),
            Format::Table | Format::Wide => {
                let frames = backtrace_lines(&values.backtrace)
                    .into_iter()
                    .chain(
                        find_writer
                            .map(|command| format!("a return address seems overwritten; next: {command}")),
                    )
                    .map(|frame| format!("\n{:width$}    {frame}", ""));
                format!(
                    "{prefix}{:>width$}  {}  [{}]{}",
                    grouped(hit.icount),
                    text_with_values(hit, values, is_line),
                    debug_command(id, hit.icount),
                    String::from_iter(frames)
                )
            }
        })
    };
    output::line(hits.iter().map(line).collect::<Result<Vec<String>>>()?.join("\n"))
}

fn writer_command(search: &Overwritten, id: RecordingId, before: u64, symbols: &[String]) -> String {
    let question = if search.is_write { "writes" } else { "reads" };
    let mut command = format!(
        "heddle query {} {question} {} --last --before {before} --backtrace",
        id.short(),
        shell_quote(&search.memory)
    );
    command.extend(search.pid.map(|pid| format!(" --process {pid}")));
    command.extend(symbols.iter().map(|file| format!(" --symbols {}", shell_quote(file))));
    command
}

pub(super) fn view<'a>(hit: &'a Hit, id: RecordingId, recording: &'a str) -> HitView<'a> {
    let at = hit.at.as_ref();
    let related = hit.related.as_ref();
    HitView {
        recording,
        id,
        icount: hit.icount,
        kind: json!(hit.kind),
        cpu: hit.cpu,
        pc: at.map(|at| at.pc),
        function: at.and_then(|at| at.function.as_deref()),
        module: at.and_then(|at| at.module.as_deref()),
        file: at.and_then(|at| at.file.as_deref()),
        line: at.and_then(|at| at.line),
        address: hit.address,
        bytes: hit.bytes,
        value: hit.value,
        text: hit.text.as_deref(),
        caller: related.filter(|_| hit.kind == HitKind::Call),
        handler: related.filter(|_| hit.kind != HitKind::Call),
        values: ValuesView::default(),
        backtrace: &[],
        find_writer: None,
        next: debug_command(id, hit.icount),
        url: crate::output::links::moment(id, hit.icount),
    }
}

impl<'a> HitView<'a> {
    fn with_values(self, values: &'a HitValues, is_line: bool) -> HitView<'a> {
        let kind = values.syscall.as_ref().map(|_| "syscall").or(is_line.then_some("line"));
        HitView {
            kind: kind.map_or(self.kind, Value::from),
            text: values.syscall.as_deref().or(self.text),
            values: ValuesView::new(&values.named()),
            backtrace: &values.backtrace,
            ..self
        }
    }
}

fn text_with_values(hit: &Hit, values: &HitValues, is_line: bool) -> String {
    let cpu = hit.cpu.unwrap_or(0);
    let event = match (&values.syscall, &hit.at) {
        (Some(name), _) => format!("cpu {cpu} syscall {}", plain(name)),
        (None, Some(at)) if is_line => format!("cpu {cpu} reaches {}", place(at)),
        _ => text(hit),
    };
    if values.values.is_empty() { event } else { format!("{event}  {}", values_text(&values.named())) }
}

fn place(frame: &Frame) -> String {
    frame.source().unwrap_or_else(|| frame.pc.to_string())
}

pub(super) fn text(hit: &Hit) -> String {
    let optional =
        |prefix: &str, text: Option<String>| text.map_or_else(String::new, |text| format!("{prefix}{text}"));
    let at = hit.at.as_ref().map(place);
    let related = hit.related.as_ref().map(place);
    let address = hit.address.map(|address| address.to_string());
    let name = hit.text.as_deref().map(plain);
    let access = |verb: &str, preposition: &str| {
        let bytes = counted(hit.bytes.unwrap_or(0), "byte");
        let what = hit.value.map_or_else(|| bytes.clone(), |value| format!("{value} ({bytes})"));
        format!("{verb} {what}{}{}", optional(preposition, address.clone()), optional(" in ", at.clone()))
    };
    let event = match hit.kind {
        HitKind::Read => access("reads", " from "),
        HitKind::Write => {
            let how = name.map_or_else(String::new, |how| format!(" ({how})"));
            access(if hit.cpu.is_some() { "writes" } else { "something writes" }, " to ") + &how
        }
        HitKind::DeviceWrite => access("a device writes", " to "),
        HitKind::Call => format!("calls {}{}", at.clone().unwrap_or_default(), optional(" from ", related)),
        HitKind::Interrupt | HitKind::Exception => format!(
            "takes an {}{}{}{}",
            if hit.kind == HitKind::Interrupt { "interrupt" } else { "exception" },
            name.map_or_else(String::new, |name| format!(" ({name}{})", optional(", ", address.clone()))),
            optional(" in ", at.clone()),
            optional(", handled by ", related),
        ),
        HitKind::Console => name.unwrap_or_default(),
    };
    hit.cpu.map_or_else(String::new, |cpu| format!("cpu {cpu} ")) + &event
}
