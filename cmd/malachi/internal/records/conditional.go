package records

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/storage"
)

// conditionalAppend collects the input of produce --if-last or --if-absent for a single call.
type conditionalAppend struct {
	lastID string
	absent bool
	output *flags.Choice

	records []client.Record
	bytes   int
}

func addConditionFlags(cmd *cobra.Command) *conditionalAppend {
	c := &conditionalAppend{output: flags.Output(cmd, "format of a conditional append's result", "text", "json")}
	cmd.Flags().StringVar(&c.lastID, "if-last", "", "store the input only if the key's last record has this `ID`")
	cmd.Flags().BoolVar(&c.absent, "if-absent", false, "store the input only if the key has no record or tombstone")
	return c
}

func (c *conditionalAppend) isRequested() bool { return c.absent || c.lastID != "" }

// validateState rejects the flags that conflict with a condition or with --tombstone.
func (f *produceFlags) validateState(given func(flag string) bool) error {
	c := f.conditional
	switch {
	case given("if-last") && c.lastID == "":
		return exit.Usage("--if-last is empty: give an ID from malachi get --format %%i, or use --if-absent")
	case c.absent && c.lastID != "":
		return exit.Usage("--if-last and --if-absent are mutually exclusive")
	case given("output") && !c.isRequested():
		return exit.Usage("-o needs --if-last or --if-absent; to read JSON records, use --input json")
	case c.isRequested() && f.onError.Value == "skip":
		return exit.Usage("--on-error skip cannot be used with a condition, which stores all lines or none")
	case c.isRequested() && !given("key") && f.keySep == "" && f.keyField == "" && f.format.Value != "json":
		return exit.Usage("a condition needs a key: add --key")
	case c.isRequested() && given("partition"):
		return exit.Usage("--partition cannot be used with a condition: set the topic's --partitioner instead")
	case f.partition < 0 || f.partition >= partition.Max:
		return exit.Usage("--partition %d: want 0 to %d", f.partition, partition.Max-1)
	case f.tombstone && !given("key"):
		return exit.Usage("--tombstone needs --key")
	case f.tombstone && (given("file") || given("input") || given("time-field")):
		return exit.Usage("--tombstone reads no input, so it cannot be used with --file, --input or --time-field")
	}
	return nil
}

// add copies a record, which shares the memory of its line.
func (c *conditionalAppend) add(r client.Record) error {
	c.bytes += len(r.Key) + len(r.Value)
	for _, h := range r.Headers {
		c.bytes += len(h.Key) + len(h.Value)
	}
	if c.bytes > storage.MaxRequestBytes || len(c.records) == storage.MaxBatchRecords {
		return exit.Usage("a conditional append holds at most %d records and %d MiB: split the input",
			storage.MaxBatchRecords, storage.MaxRequestBytes>>20)
	}
	r.Key, r.Value = bytes.Clone(r.Key), bytes.Clone(r.Value)
	c.records = append(c.records, r)
	return nil
}

// run sends nothing unless the job has read all of its input without an error.
func (c *conditionalAppend) run(ctx context.Context, std terminal.Streams, j *job) error {
	j.readInput(ctx, c.add)
	if ctx.Err() != nil {
		j.mu.Lock()
		defer j.mu.Unlock()
		return incompleteError(0, "stored 0 records", cmp.Or(j.first, exit.ErrInterrupted))
	}
	sending, end := withStopGrace(ctx)
	defer end()
	ids, err := j.session.ProduceIf(sending, j.topic, client.IfLast(c.lastID), c.records...)
	if refusal, ok := errors.AsType[*client.ConditionError](err); ok {
		if refusal.LastIsTombstone {
			err = fmt.Errorf("%w; to write the key again, pass that ID to --if-last", err)
		}
		return errors.Join(incompleteError(0, "stored 0 records", err),
			c.printResult(std.Out, nil, refusal.LastID, refusal.LastIsTombstone))
	}
	if err != nil {
		return explainConditional(j.session.Server, err)
	}
	terminal.Say(std.Err, "stored %s", terminal.Count(len(ids), "record"))
	return c.printResult(std.Out, ids, ids[len(ids)-1], false)
}

// explainConditional chooses the exit code for an error other than a refusal.
func explainConditional(server string, err error) error {
	switch err = exit.Explain(server, err); {
	case errors.Is(err, client.ErrOutcomeUnknown):
		return fmt.Errorf("%w: %w", exit.ErrMaybeStored, err)
	case exit.Code(err) == exit.Conflict:
		return errors.New(exit.Message(err)) // scripts take that exit code for a refusal, and try again
	}
	return err
}

// printResult prints the new IDs, or after a refusal the ID of the key's last record.
func (c *conditionalAppend) printResult(w io.Writer, ids []string, lastID string, deleted bool) (err error) {
	switch {
	case c.output.Value == "json":
		err = json.NewEncoder(w).Encode(struct {
			Stored  bool     `json:"stored"`
			IDs     []string `json:"ids"`
			LastID  string   `json:"lastId"`
			Deleted bool     `json:"lastIsTombstone,omitempty"` // only in a refusal
		}{len(ids) > 0, append([]string{}, ids...), lastID, deleted})
	case len(ids) > 0:
		_, err = fmt.Fprintln(w, strings.Join(ids, "\n"))
	case lastID != "":
		_, err = fmt.Fprintln(w, lastID)
	}
	return err
}
