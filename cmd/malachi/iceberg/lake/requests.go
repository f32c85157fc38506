package lake

// This file keeps the list of erasures whose rows the current snapshot can still have.

import (
	"context"
	"encoding/json"
	"errors"

	"github.com/apache/iceberg-go/table"

	"github.com/malachilog/malachi/cmd/malachi/iceberg/ledger"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// erasuresName starts with an underscore, which hides it from Spark's orphan cleanup. Other engines
// can still delete the file.
const erasuresName = "_erasures.json"

// RequestErasures makes the attempt record some erasures. The commit that passes a marker must do
// so, or a crash could forget it (INV-I2).
func (a *Attempt) RequestErasures(ctx context.Context, erasures []ledger.Erasure) error {
	if len(erasures) == 0 {
		return nil
	}
	t := a.table
	list, _, err := t.readErasures(ctx) // the state still counts the missing erasures
	if err == nil {
		a.State.Erasures.Request(erasures, t.findPosition())
		err = a.storeErasures(ctx, append(list, erasures...))
	}
	return t.fail(ctx, err)
}

func (t *Table) findPosition() ledger.Position {
	return ledger.Position{Cursor: t.State.Cursor, Rows: t.State.Rows}
}

// LacksErasures reports whether the list of erasures was deleted. They cannot complete until
// RestoreErasures is called.
func (t *Table) LacksErasures(ctx context.Context) (bool, error) {
	_, missing, err := t.readErasures(ctx)
	return missing > 0, t.fail(ctx, err)
}

// RestoreErasures makes the attempt replace an incomplete list. replay has what the topic has
// between the state's origin and its cursor. Any other missing erasure becomes a gap.
func (a *Attempt) RestoreErasures(ctx context.Context, replay *ledger.Replay) error {
	return a.table.fail(ctx, a.restoreErasures(ctx, replay))
}

func (a *Attempt) restoreErasures(ctx context.Context, replay *ledger.Replay) error {
	kept, _, err := a.table.readErasures(ctx)
	if err != nil {
		return err
	}
	sequences, err := a.table.findSequences(ctx, replay.ListSuccessors(), valueOf(a.State.Erasures.Origin).Rows)
	if err != nil {
		return err
	}
	a.operation = table.OpReplace
	return a.storeErasures(ctx, a.State.RestoreErasures(kept, replay.PlaceMarkers(sequences, a.State.Rows)))
}

// readErasures returns the list, and how many erasures are missing from it. A damaged file counts
// as a deleted one.
func (t *Table) readErasures(ctx context.Context) (list []ledger.Erasure, missing int64, _ error) {
	listed := t.State.Erasures.CountListed()
	if listed == 0 {
		return nil, 0, nil
	}
	data, err := t.current.place.read(ctx, t.State.Erasures.File)
	// S3 denies the read of a missing object to a client that cannot list. A real denial also fails
	// the next commit, which reads other files.
	if errors.Is(err, objectstore.ErrNotFound) || (errors.Is(err, objectstore.ErrDenied) && t.isMaintainedByCatalog()) {
		return nil, listed, t.checkCurrent(ctx) // another writer may have replaced the file
	}
	if err != nil {
		return nil, 0, err
	}
	isParsed := json.Unmarshal(data, &list) == nil
	if _, isValid := ledger.NewErasureSet(list); !isParsed || !isValid || int64(len(list)) > listed {
		list = nil
	}
	return list, listed - int64(len(list)), nil
}

// checkCurrent returns ErrChanged if the loaded version is outdated.
func (t *Table) checkCurrent(ctx context.Context) error {
	v, err := t.catalog.load(ctx, t.name, t.hint)
	if err == nil && v.file != t.current.file {
		return ErrChanged
	}
	return err
}

func (a *Attempt) storeErasures(ctx context.Context, list []ledger.Erasure) (err error) {
	a.State.Erasures.File = ""
	if len(list) > 0 {
		a.State.Erasures.File, err = a.writeJSON(ctx, erasuresName, list)
	}
	return err
}
