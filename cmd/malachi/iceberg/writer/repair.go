package writer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/malachilog/malachi/cmd/malachi/iceberg/lake"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/rows"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/storage"
)

// maxFaults is how many faults of a table are named.
const maxFaults = 10

// check looks for the faults of 0.8.0 in a table, once, and reports them once in each run.
func (w *Writer) check(ctx context.Context, e *entry) (hasMore bool, _ error) {
	t := e.table
	if t.State.NeedsCheck() {
		converter, err := w.newConverter(ctx, e)
		if err != nil {
			return false, err
		}
		survey, err := t.Survey(ctx, converter.Mapping, time.Now().Add(maxSlice))
		if survey == nil {
			return err == nil, err
		}
		if err := learnSchemas(converter, survey, w.sayOf(e)); err != nil {
			return false, err
		}
		if err := t.RecordFaults(ctx, converter.Mapping, listFaults(converter.Mapping, survey)); err != nil {
			return false, err
		}
	}
	if len(t.State.Faults) > 0 && !e.hasReportedFaults {
		e.hasReportedFaults = true
		w.sayOf(e)("warning: queries of its table can give wrong results, because of rows that version 0.8.0 has "+
			"written: %s: run `malachi-iceberg repair %s` with the same destination",
			strings.Join(t.State.Faults, "; "), e.topic)
	}
	return false, nil
}

// learnSchemas matches the columns with the schemas of the rows. It fails only during an outage.
func learnSchemas(c *rows.Converter, survey *lake.Survey, say func(format string, args ...any)) error {
	types := slices.SortedFunc(maps.Keys(survey.Types), func(a, b lake.ValueType) int {
		return cmp.Compare(survey.Types[a], survey.Types[b])
	})
	hasWarned := map[schema.ID]bool{}
	for _, t := range types {
		err := c.Learn(t.ID, t.Name)
		if c.Err() != nil {
			return c.Err()
		}
		if err != nil && !hasWarned[t.ID] {
			hasWarned[t.ID] = true
			say("warning: schema %d is not available, so its renames and defaults are not applied: %s",
				t.ID, exit.Message(err))
		}
	}
	return nil
}

func listFaults(m *rows.Mapping, survey *lake.Survey) []string {
	var schemas []schema.ID
	for t := range survey.Types {
		schemas = append(schemas, t.ID)
	}
	faults := m.ListFaults(schemas)
	if len(faults) > maxFaults {
		faults = append(faults[:maxFaults], fmt.Sprintf("%d more fields have such faults", len(faults)-maxFaults))
	}
	if n := survey.CountErrors(); n > 0 {
		faults = append(faults, "_error is set in "+terminal.Count(n, "row")+", which can be a false error for an "+
			"undeclared field, or stand for a valid time that is null in its column")
	}
	return faults
}

// Repair corrects the rows that 0.8.0 has written, in one commit. It needs only the schemas of the
// cluster, and not the topic. If it cannot get them, it corrects what it can, and returns
// exit.ErrPartly.
func Repair(ctx context.Context, t *lake.Table, topic string, deps Deps) error {
	// A writer that commits meanwhile makes all the work of an attempt void.
	const maxRivals = 3
	var outages reminder
	for rivals, backoff := 0, newBackoff(); ; {
		err := repairOnce(ctx, t, topic, deps)
		switch {
		case ctx.Err() != nil:
			return fmt.Errorf("%w: %w; run the command again", exit.ErrPartly, exit.ErrInterrupted)
		case errors.Is(err, lake.ErrChanged):
			if rivals++; rivals == maxRivals {
				return fmt.Errorf("%w: stop `malachi-iceberg sync` and other writers of the table during the "+
					"repair: %w", err, storage.ErrConflict)
			}
		case !lake.IsOutage(err):
			return deps.Explain(err)
		case outages.isDue(true):
			deps.Say("%s; retrying", exit.Message(deps.Explain(err)))
		}
		_ = pause.For(ctx, backoff.Next()) // the next attempt notices an interrupt
	}
}

func repairOnce(ctx context.Context, t *lake.Table, topic string, deps Deps) error {
	if err := t.Load(ctx); err != nil {
		return err
	}
	if !t.State.NeedsCheck() && len(t.State.Faults) == 0 {
		deps.Say("the table needs no repair")
		return nil
	}
	m, err := t.ReadMapping()
	if err != nil {
		return err
	}
	var survey *lake.Survey
	for survey == nil {
		if survey, err = t.Survey(ctx, m, time.Now().Add(maxSlice)); err != nil {
			return err
		}
	}
	outage := learnSchemas(rows.NewConverter(m, deps.Source.NewDecoder(ctx, nil), topic, deps.Say), survey, deps.Say)
	var left []string
	if outage != nil {
		left = []string{"the last repair could not examine renamed fields and defaults"}
		// A part of the schemas would give wrong versions.
		if m, err = t.ReadMapping(); err != nil {
			return err
		}
	}
	if faults := listFaults(m, survey); len(faults) > 0 || len(t.State.Faults) > 0 {
		for _, fault := range faults {
			deps.Say("%s", fault)
		}
		changed, err := t.Repair(ctx, m, m.PrepareRepair(deps.Say), left)
		if err != nil {
			return err
		}
		deps.Say("repaired the table, and changed %s", terminal.Count(changed, "row"))
	} else if outage == nil {
		deps.Say("the table needs no repair")
	}
	if outage != nil {
		return fmt.Errorf("%w: renamed fields and defaults were not examined, because the schemas are not available "+
			"(%s): check --server, and run the command again", exit.ErrPartly, exit.Message(outage))
	}
	return nil
}
