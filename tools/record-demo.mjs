// Runs the greeter's demo, and renders its output with the original timing as docs/demo.svg.
// It leaves the file unchanged if the demo fails. Run it with make suite NAME=record-demo.
import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { writeFileSync } from "node:fs";
import { createInterface } from "node:readline";

const renderer = "svg-term-cli@2.1.1";
const command = "go -C examples/greeter run . --duration 10s";
const finalPauseSeconds = 6; // before the animation repeats

// The recording starts with the first line of output, so it omits the build.
const demo = spawn(command, { shell: true, stdio: ["ignore", "pipe", "inherit"] });
const exited = once(demo, "close");
const lines = [{ seconds: 0, text: `$ ${command}` }];
let start;
for await (const text of createInterface({ input: demo.stdout })) {
  start ??= performance.now();
  lines.push({ seconds: 0.5 + Math.round((performance.now() - start) / 100) / 10, text });
  console.log(text);
}
const [code] = await exited;
if (code !== 0) {
  throw new Error(`${command}: exit code ${code}`);
}

// The renderer reads asciicast v2: a header, and then one event per line.
const cast = [
  { version: 2, width: Math.max(...lines.map((l) => l.text.length)) + 1, height: lines.length + 1 },
  ...lines.map((l) => [l.seconds, "o", `${l.text}\r\n`]),
  [lines.at(-1).seconds + finalPauseSeconds, "o", "$ "],
];
const svg = execFileSync("npx", ["--yes", renderer, "--no-cursor", "--padding", "12"], {
  input: cast.map((entry) => JSON.stringify(entry)).join("\n"),
  stdio: ["pipe", "pipe", "inherit"],
});
writeFileSync("docs/demo.svg", svg);
