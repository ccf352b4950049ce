//! Generates `docs/json.md` from the doc comments of the structs that Heddle prints as JSON.

use crate::tree::read;
use heddle_tests::surface;
use syn::{Attribute, Expr, Field, Item, Lit, LitStr, Meta};

const INTRODUCTION: &str = "\
# JSON keys

<!-- Generated from doc comments by `HEDDLE_UPDATE=1 ./test generated_pages`. -->

This page explains the keys of the main objects that `-o json` prints. A key that is marked with † may be absent. \
[Commands](commands.md#json) has the rules for all JSON output.
";

/// One table of the page.
struct Table {
    title: &'static str,
    introduction: &'static str,
    /// The struct, and those that it flattens, each as `FILE NAME`. If two have the same key, the later one wins.
    structs: &'static [&'static str],
    /// A list of release 0.8.0, and the path of the object in that list.
    released: Option<(&'static str, &'static str)>,
}

struct Row {
    key: String,
    text: String,
}

const TABLES: [Table; 20] = [
    Table {
        title: "Recording",
        introduction: "`heddle get recordings` prints a list of these. `outcome` is `passed` or `failed`, if it is known. \
                       With `--deleted`, each also has `deleted_by`, `deleted_unix_ms`, `grace_seconds` and \
                       `grace_left_seconds`.",
        structs: &["proto/src/recording_view.rs RecordingView"],
        released: Some(("json.txt", "get-recordings[]")),
    },
    Table {
        title: "Error",
        introduction: "A command that fails prints these keys as `error`, in one line on standard error.",
        structs: &["cli/src/output/error.rs ErrorView"],
        released: Some(("json-errors.txt", "not-found.error")),
    },
    Table {
        title: "Exec",
        introduction: "`heddle exec` prints one object.",
        structs: &["cli/src/commands/record/exec/summary.rs Summary"],
        released: Some(("json-exec.txt", "exec-repeat")),
    },
    Table {
        title: "Test",
        introduction: "Without `--results`, the guests of one name stand for a test, unless their harness names it.",
        structs: &["cli/src/commands/record/exec/tally.rs TestView"],
        released: Some(("json-exec.txt", "exec-repeat.tests[]")),
    },
    Table {
        title: "Rerun",
        introduction: "The line that `heddle rerun` prints for each guest has these keys. \
                       `conclusion` is `inconclusive` if the run is, and is otherwise absent. `execution` is set only with `--repeat`.",
        structs: &[
            "proto/src/run.rs Recorded",
            "proto/src/run/details.rs RunDetails",
            "cli/src/work/batch/result.rs ResultView",
        ],
        released: Some(("json-batches.txt", "rerun")),
    },
    Table {
        title: "Query hit",
        introduction: "`heddle query` prints one line for each hit. `pc`, `address` and `value` are hexadecimal strings. \
                       A value that is unknown or does not apply is `null`.",
        structs: &["cli/src/commands/inspect/query/hit.rs HitView", "cli/src/output/values.rs ValuesView"],
        released: Some(("json-queries.txt", "query-calls")),
    },
    Table {
        title: "Race",
        introduction: "`heddle query RECORDING races` prints one line for each race, and `diff` lists them as `interleavings`.",
        structs: &["cli/src/commands/inspect/query/races.rs RaceView"],
        released: Some(("json-inspection.txt", "query-races")),
    },
    Table {
        title: "Race step",
        introduction: "A step has the keys of a [hit](#query-hit), and these.",
        structs: &["cli/src/commands/inspect/query/races.rs StepView"],
        released: None,
    },
    Table {
        title: "Frame",
        introduction: "`state`, `debug`, `diff`, `replay`, `hunt` and findings add `function`, `file` and `line` if \
                       these are known. All but `debug` also add `backtrace`, a list of frames with the innermost first.",
        structs: &["proto/src/query/frame.rs Frame"],
        released: Some(("json-queries.txt", "query-calls.caller")),
    },
    Table {
        title: "Task",
        introduction: "`heddle state` and `heddle dump` print this as `task`.",
        structs: &["proto/src/query/tasks.rs Task"],
        released: Some(("json-inspection.txt", "state.task")),
    },
    Table {
        title: "Listed task",
        introduction: "`heddle state --tasks` adds `tasks`, each with the keys of a [task](#task) and these. It also adds \
                       `cycles`, in each of which every task waits for the next, and `notes` on what may be missing. \
                       `--print` adds the `values` and `details` of a [hit](#query-hit).",
        structs: &["cli/src/commands/inspect/state/tasks.rs TaskView"],
        released: None,
    },
    Table {
        title: "Dump",
        introduction: "`heddle dump` prints these keys.",
        structs: &["cli/src/commands/inspect/dump.rs DumpView"],
        released: Some(("json-inspection.txt", "dump")),
    },
    Table {
        title: "Profile",
        introduction: "`heddle profile` prints one object.",
        structs: &[
            "cli/src/commands/inspect/profile.rs Totals",
            "cli/src/commands/inspect/profile.rs ProfileView",
        ],
        released: Some(("json-queries.txt", "profile-against")),
    },
    Table {
        title: "Function",
        introduction: "Each item of a profile's `functions` has these keys.",
        structs: &["proto/src/query/profile.rs FunctionCost"],
        released: Some(("json-queries.txt", "profile.functions[]")),
    },
    Table {
        title: "Changed function",
        introduction: "Each item of a profile's `changes` has these keys.",
        structs: &["proto/src/query/profile.rs CostChange"],
        released: Some(("json-inspection.txt", "profile-against.changes[]")),
    },
    Table {
        title: "Policy",
        introduction: "`heddle get policies` prints a list of these. `heddle policy apply` prints a list whose items \
                       have a `name` and an `action`: `created`, `updated`, `unchanged` or `deleted`.",
        structs: &[
            "proto/src/policy.rs Policy",
            "proto/src/view/policy.rs PolicyView",
            "proto/src/view/policy.rs PolicyDetails",
        ],
        released: Some(("json-policies.txt", "get-policies[]")),
    },
    Table {
        title: "Policy run",
        introduction: "`heddle policy run --wait` prints one run.",
        structs: &["proto/src/policy/run.rs Run"],
        released: Some(("json-policies.txt", "policy-run")),
    },
    Table {
        title: "Policy step",
        introduction: "Each item of a run's `steps` has these keys.",
        structs: &["proto/src/policy/run.rs StepReport"],
        released: Some(("json-policies.txt", "policy-run.steps[]")),
    },
    Table {
        title: "Policy plan",
        introduction: "A dry run prints these keys and `exceeds_deletion_limit`. `heddle policy apply --dry-run` adds \
                       them to each item as `plan`.",
        structs: &["proto/src/view/policy.rs PolicyPlanView"],
        released: Some(("json-policies.txt", "policy-set-dry-run")),
    },
    Table {
        title: "Overlapping policy",
        introduction: "Each item of a plan's `overlaps` has these keys.",
        structs: &["proto/src/view/policy.rs PolicyOverlapView"],
        released: Some(("json-policies.txt", "policy-set-dry-run.overlaps[]")),
    },
];

pub fn page() -> String {
    TABLES.iter().fold(INTRODUCTION.into(), |page, table| page + &table.render())
}

impl Table {
    fn render(&self) -> String {
        let mut rows: Vec<Row> = vec![];
        for row in self.structs.iter().flat_map(|path| fields(path)).filter_map(row) {
            rows.retain(|earlier| earlier.key != row.key);
            rows.push(row);
        }
        let rows: String = rows.into_iter().map(|row| row.text).collect();
        format!("\n## {}\n\n{}\n\n| Key | Value |\n|---|---|\n{rows}", self.title, self.introduction)
    }
}

fn fields(path: &str) -> syn::Fields {
    let (file, name) = path.split_once(' ').unwrap();
    let items = syn::parse_file(&read(file)).unwrap().items;
    let found = items.into_iter().find_map(|item| match item {
        Item::Struct(item) if item.ident == name => Some(item.fields),
        _ => None,
    });
    found.unwrap_or_else(|| panic!("{file} has no struct {name}"))
}

/// Returns a field's row, or `None` if the field has no key of its own.
fn row(field: Field) -> Option<Row> {
    let serde = |name| serde_option(&field.attrs, name);
    if serde("skip").is_some() || (serde("flatten").is_some() && serde("with").is_none()) {
        return None;
    }
    let key = serde("rename").unwrap_or_else(|| field.ident.as_ref().unwrap().to_string());
    let summary = first_paragraph(&field.attrs);
    assert!(!summary.is_empty(), "the field of the JSON key {key} needs a doc comment");
    assert!(!summary.contains("[`"), "move the link in the doc comment of {key} to a second paragraph");
    let (mark, none) =
        if serde("skip_serializing_if").is_some() { ("†", "absent") } else { ("", "`null`") };
    let text = format!("| `{key}`{mark} | {} |\n", summary.trim_end_matches('.').replace("`None`", none));
    Some(Row { key, text })
}

/// Returns the value of an option in `#[serde(...)]`, which is empty for an option such as `flatten`.
fn serde_option(attributes: &[Attribute], name: &str) -> Option<String> {
    let mut found = None;
    for attribute in attributes.iter().filter(|attribute| attribute.path().is_ident("serde")) {
        let parsed = attribute.parse_nested_meta(|option| {
            let value = option.value().and_then(|value| value.parse::<LitStr>());
            if option.path.is_ident(name) {
                found = Some(value.map(|value| value.value()).unwrap_or_default());
            }
            Ok(())
        });
        parsed.unwrap();
    }
    found
}

fn first_paragraph(attributes: &[Attribute]) -> String {
    let lines = attributes.iter().filter_map(|attribute| match &attribute.meta {
        Meta::NameValue(doc) if doc.path.is_ident("doc") => match &doc.value {
            Expr::Lit(syn::ExprLit { lit: Lit::Str(line), .. }) => Some(line.value().trim().to_string()),
            _ => None,
        },
        _ => None,
    });
    lines.take_while(|line| !line.is_empty()).collect::<Vec<_>>().join(" ")
}

/// The released lists come from real output, so they reveal a table that describes the wrong struct.
#[test]
fn json_tables_explain_the_keys_of_real_output() {
    for table in TABLES {
        let Some((list, object)) = table.released else { continue };
        let lines = surface::released("0.8.0", list).unwrap();
        let paths = lines.iter().filter_map(|line| line.strip_prefix(object)?.strip_prefix('.'));
        let keys: Vec<&str> = paths.filter_map(|path| path.split(['.', '[', ' ']).next()).collect();
        assert!(!keys.is_empty(), "{list} has no object {object}");
        let text = table.render();
        for key in keys {
            assert!(text.contains(&format!("`{key}`")), "the table {:?} lacks the key {key}", table.title);
        }
    }
}
