// The forms of the API's replies, which coordinator/src/service/pages/ defines. Only the type checker reads this file.

/**
 * @typedef {"diverged" | "failed" | "unreplayable" | "inconclusive" | "error" | "cancelled" | "match" | "passed"
 *   | "done"} Verdict
 * @typedef {{id: string, name: string, exists: boolean}} RecordingLink
 * @typedef {{what: string, role: string | null, icount: number}} Side
 * @typedef {{pc: string, function: string | null, file: string | null, line: number | null, module?: string,
 *   inlined?: boolean, guessed?: boolean}} Frame
 * @typedef {{at: Frame | null, backtrace: Frame[]}} Located
 */

/**
 * @typedef {object} Session
 * @property {string | null} name
 * @property {Record<string, string> | null} scope
 * @property {boolean} is_replayer
 * @property {boolean} is_recorder
 * @property {boolean} is_operator
 */

/**
 * What a page gets from the router.
 * @typedef {object} Context
 * @property {string[]} path The parts of the address after the page's name.
 * @property {URLSearchParams} query
 * @property {AbortSignal} signal Aborts when the user leaves the page.
 * @property {Session} session
 * @property {(words: string) => string} command Returns the `heddle` command line that reaches this cluster.
 */

/**
 * @typedef {object} Batch
 * @property {string} name
 * @property {string} kind
 * @property {"running" | "done" | "cancelled"} state
 * @property {number} jobs
 * @property {number} left
 * @property {number} matched
 * @property {number} diverged
 * @property {number} failed
 * @property {number} known
 * @property {string | null} against
 * @property {string[]} waived
 * @property {string} selector
 * @property {string} user
 * @property {number} created_unix_ms
 * @property {number} ended_unix_ms
 */

/**
 * @typedef {object} Result
 * @property {string} job
 * @property {string} batch
 * @property {string} kind
 * @property {RecordingLink} recording
 * @property {Verdict} verdict
 * @property {string | null} detail
 * @property {string | null} console
 * @property {boolean} has_divergence
 * @property {string} against
 * @property {number} seconds
 * @property {number} ended_unix_ms
 */

/**
 * @typedef {object} Finding
 * @property {string} batch
 * @property {"new" | "flaky" | "known" | "fixed" | "absent"} standing
 * @property {string} kind
 * @property {string | null} instruction
 * @property {string | null} operation
 * @property {string[]} differs
 * @property {string | null} device
 * @property {string | null} pc
 * @property {number} recordings
 * @property {string[]} examples
 * @property {[string, number] | null} first
 */

/**
 * @typedef {{batches: Batch[], total: number, page_rows: number}} BatchList
 * @typedef {{batch: Batch, counts: Partial<Record<Verdict, number>>, results: Result[], selected: number,
 *   page_rows: number}} BatchPage
 * @typedef {{findings: Finding[], omitted: number, uncompared: number, is_final: boolean, is_accepted: boolean,
 *   ignores_accepted: boolean}} BatchFindings
 * @typedef {{name: string, state: string, slots: number, busy: number, done: number}} WorkerNode
 * @typedef {{node: string, kind: string, phase: string, recording: RecordingLink | null, from_icount: number,
 *   to_icount: number}} Task
 * @typedef {{running: Batch[], ended: Batch[], findings: Finding[], nodes: WorkerNode[], tasks: Task[],
 *   waiting_tasks: number, has_more_findings: boolean}} Overview
 * @typedef {{part: string, level: string, summary: string, at_unix_ms: number | null, bytes: number | null,
 *   problems: string[]}} Health
 * @typedef {{kind: string, icount: number, last_good_icount: number, pc: string, expected: Side, actual: Side}} Noticed
 * @typedef {{is_first: boolean, caveat: string, bytes: string, operands: string[], device: string | null,
 *   notes: string[]}} Explanation
 * @typedef {{kind: string, icount: number, pc: string, hart: number | null, instruction: string, inputs: string[],
 *   remarks: string[],
 *   differences: {name: string, values: [string, string] | null}[], masked: {from: number, to: number} | null}} Origin
 */

/**
 * @typedef {object} FindingPage
 * @property {string} job
 * @property {string} batch
 * @property {RecordingLink} recording
 * @property {string} build
 * @property {string} against
 * @property {Verdict} verdict
 * @property {string | null} reason
 * @property {Finding | null} finding
 * @property {[RecordingLink, number][]} occurrences
 * @property {Noticed | null} noticed
 * @property {Origin | null} origin
 * @property {Explanation | null} explanation
 * @property {boolean | null} is_reproducible
 * @property {number} icount
 * @property {string | null} pc
 * @property {string} debug
 * @property {string | null} hunt
 */

/**
 * @typedef {object} Recording
 * @property {string} id
 * @property {string} name
 * @property {string} state
 * @property {string} build
 * @property {number} committed_icount
 * @property {number} committed_events
 * @property {number} bytes_stored
 * @property {number} snapshots
 * @property {number} created_unix_ms
 * @property {Record<string, string>} labels
 * @property {{is_here: boolean} | null} archived
 * @property {string | null} failure
 * @property {{icount: number, text: string | null} | null} console_hit
 * @property {string} [outcome]
 * @property {string} [result]
 * @property {"yes" | "no" | "unreplayable"} [verified]
 * @property {string} [proved_by]
 * @property {number} [proved_unix_ms]
 * @property {string} [unreplayable_reason]
 * @property {string} [archive_damage]
 */

/**
 * @typedef {[ns: number, icount: number, idleNs: number]} Point
 * @typedef {object} Timeline
 * @property {number} from_ns
 * @property {number} to_ns
 * @property {number} end_ns
 * @property {number} first_icount
 * @property {number} last_icount
 * @property {number} events
 * @property {number} columns
 * @property {Point[]} points
 * @property {{role: string, class: "checkpoint" | "async" | "other", counts: number[]}[]} lanes
 * @property {{index: number, ns: number, icount: number, role: string, text: string}[]} listed
 * @property {number[]} snapshots
 * @property {string | null} caveat
 */

/**
 * @typedef {object} State
 * @property {number} icount
 * @property {number} cpu
 * @property {number} cpus
 * @property {string} pc
 * @property {GuestTask | null} task
 * @property {string | null} mode
 * @property {number | null} clock_ns
 * @property {[string, string][]} registers
 * @property {{address: string, text: string, is_next: boolean}[]} code
 * @property {Frame[]} backtrace
 * @property {Memory | null} memory
 * @property {string | null} memory_error
 */

/**
 * @typedef {{address: string, bytes: string, word_bytes: number, is_big_endian: boolean}} Memory
 * @typedef {{first: number, total: number, lines: [number, string][], is_approximate: boolean}} ConsoleLines
 * @typedef {{icount: number, kind: string, cpu: number | null, at: Frame | null, address: string | null,
 *   bytes: number | null, value: string | null, text: string | null, values: [string, string][],
 *   related: Frame | null, syscall: string | null, backtrace: Frame[], unmatched: string | null,
 *   details: Record<string, string>,
 *   overwritten: {is_write: boolean, memory: string, pid: number | null} | null}} Hit
 * @typedef {{address: string, name: string, pid: number | null, tid: number | null}} GuestTask
 * @typedef {{tasks: GuestTask[], cpus: Record<string, [number, number][]>, end: number | null}} TaskLanes
 * @typedef {{name: string, source: string | null, depth: number, start: number, instructions: number,
 *   calls: number}} Flame
 * @typedef {{flames: Flame[], instructions: number, guest_ns: number, idle_ns: number}} FlameGraph
 */

/**
 * @typedef {RecordingLink & {outcome: string | null, is_recording: boolean, message: string | null,
 *   created_unix_ms: number}} Run
 * @typedef {{name: string, term: [string, string], status: string, runs: Run[], has_older_runs: boolean}} Test
 * @typedef {{latest: Run, runs: number, varies: boolean, tests: Record<string, string>}} FailureGroup
 * @typedef {{tests: Test[], failures: FailureGroup[], total: number, page_rows: number,
 *   scanned: number | null}} TestGrid
 */

/**
 * @typedef {{icount: number, cpu: number | null, frame: number}} StepEnd
 * @typedef {{lines: string[], doubt: "newer" | "different" | null}} SourceText
 * @typedef {{name: string, text: string, detail: string | null}} NamedValue
 * @typedef {{locals: NamedValue[], printed: NamedValue[], error: string | null}} Variables
 * @typedef {{task: GuestTask, state: string | null, cpu: number | null, last_ran: number | null,
 *   calls: {function: string, icount: number, arguments: NamedValue[]}[],
 *   mutex: {address: string, name: string | null, holder: GuestTask | null} | null, backtrace: Frame[]}} TaskStatus
 * @typedef {{tasks: TaskStatus[], cycles: string[][]}} TaskPage
 * @typedef {{line: number, text: string}} ConsoleLine
 * @typedef {{function: string | null, file: string | null, line: number | null, icount: number}} Suspect
 * @typedef {{good: RecordingLink[], equal: boolean, only_bad: ConsoleLine | null, only_good: ConsoleLine | null,
 *   last_lines: ConsoleLine[], failure_icount: number, nearest: Suspect[]}} Diff
 * @typedef {{name: string, count: number, steps: {hit: Hit, is_intruder: boolean, variable: string | null}[]}} Race
 */

/**
 * One line of a search's reply.
 * @template T
 * @typedef {{item?: T, searched?: number, progress?: number, note?: string, next?: string, end?: true,
 *   error?: string}} Step
 */

export {};
