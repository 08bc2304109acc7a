package main

import (
	"context"
	"fmt"
	"os"
	"regexp"
	"strconv"
	"strings"
)

// runbookDir is relative to this package, in which the suite starts.
const runbookDir = "../../../../docs/runbooks/"

// A runbookStep is the position of a command in bad-call.md.
type runbookStep int

const (
	stepVerify runbookStep = iota
	stepFind
	stepExportBefore
	stepExportAfter
	stepGetBefore
	stepGetAfter
	stepRepair
	stepGetRepaired
	stepSaveIncident
	stepSaveBefore
	stepRestoreIntoEmptyEtcd
	stepRestoreOverGroup
	stepStatus
	stepGetBalance
	stepListDiscarded
	stepSaveOldTimeline
	numSteps
)

// A runbook holds the page's commands, and the values that replace its examples.
type runbook struct {
	commands                 []string // by step
	entry, timeline, groupID string
}

var shellBlock = regexp.MustCompile("(?s)```sh\n(.*?)```")

func readRunbook() (*runbook, error) {
	text, err := os.ReadFile(runbookDir + "bad-call.md")
	if err != nil {
		return nil, err
	}

	r := new(runbook)
	for _, block := range shellBlock.FindAllStringSubmatch(string(text), -1) {
		for line := range strings.Lines(strings.TrimSpace(block[1])) {
			r.commands = append(r.commands, strings.TrimSpace(line))
		}
	}
	if len(r.commands) != int(numSteps) {
		return nil, fmt.Errorf("the runbook has %d commands, but the suite runs %d", len(r.commands), numSteps)
	}
	return r, nil
}

// run runs and prints a command. Its output must match pattern, whose submatches run returns.
func (r *runbook) run(ctx context.Context, step runbookStep, pattern string) ([]string, error) {
	entry, _ := strconv.Atoi(r.entry) // it is empty until a command has found it
	command := strings.NewReplacer("s3://acme/prod", archiveURL, "21128", r.entry, "21129", strconv.Itoa(entry+1),
		"TIMELINE", r.timeline, "ID", r.groupID).Replace(r.commands[step])
	fmt.Println("$", command)
	out, err := shell(ctx, command)
	if err != nil {
		return nil, err
	}

	const maxLines = 12
	lines := strings.SplitAfterN(out, "\n", maxLines+1)
	if len(lines) > maxLines {
		lines[maxLines] = "...\n"
	}
	fmt.Print(strings.Join(lines, ""))

	match := regexp.MustCompile(pattern).FindStringSubmatch(out)
	if match == nil {
		return nil, fmt.Errorf("%s: the output does not match %s", command, pattern)
	}
	return match, nil
}
