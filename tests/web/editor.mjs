// Debugs a recording through VS Code's own client for debug adapters, as the files of `heddle debug --editor` describe.
// Arguments: the directory of the tools, the workspace, and the line of a breakpoint. Prints each stop as JSON.
import { spawn } from "node:child_process";
import { readFileSync } from "node:fs";
import { createRequire } from "node:module";

const [tools, workspace, line] = process.argv.slice(2);
const { DebugClient } = createRequire(`${tools}/`)("@vscode/debugadapter-testsupport");
const read = (name) => JSON.parse(readFileSync(`${workspace}/.vscode/${name}`, "utf8"));
const [configuration] = read("launch.json").configurations;
const { debuggers } = read("extensions/heddle/package.json").contributes;
const { program, args } = debuggers.find(({ type }) => type === configuration.type);

const gdb = spawn(program, args, { cwd: "/", stdio: ["pipe", "pipe", "inherit"] });
const client = new DebugClient("", "", configuration.type);
client.defaultTimeout = 120_000;
client.connect(gdb.stdout, gdb.stdin);
client.on("output", ({ body }) => process.stderr.write(body.output));

const stops = [];
async function stopAfter(request) {
  const [{ body }] = await Promise.all([client.waitForEvent("stopped"), request()]);
  const [frame] = (await client.stackTraceRequest({ threadId: body.threadId })).body.stackFrames;
  const { result } = (await client.evaluateRequest({ expression: "total", frameId: frame.id, context: "watch" })).body;
  const text = readFileSync(frame.source.path, "utf8").split("\n")[frame.line - 1].trim();
  stops.push({ text, total: result });
  return { threadId: body.threadId, path: frame.source.path };
}

const { body: capabilities } = await client.initializeRequest();
const { threadId, path } = await stopAfter(() =>
  Promise.all([client.attachRequest(configuration), client.configurationDoneRequest()]),
);
await client.setBreakpointsRequest({ source: { path }, breakpoints: [{ line: Number(line) }] });
await stopAfter(() => client.reverseContinueRequest({ threadId }));
await stopAfter(() => client.reverseContinueRequest({ threadId }));
await stopAfter(() => client.stepBackRequest({ threadId }));
await stopAfter(() => client.nextRequest({ threadId }));
const ended = new Promise((resolve) => gdb.on("exit", resolve));
await client.disconnectRequest({});
await ended;
console.log(JSON.stringify({ canStepBack: capabilities.supportsStepBack, stops }));
process.exit(0);
