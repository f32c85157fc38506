package lake

// This file finds and corrects the faults in the rows that 0.8.0 has written.

import (
	"context"
	"strings"
	"time"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/iceberg-go"
	"github.com/apache/iceberg-go/table"

	"github.com/malachilog/malachi/cmd/malachi/internal/rows"
	"github.com/malachilog/malachi/internal/schema"
)

// Survey is what a table's rows say about their values.
type Survey struct {
	// Types has the types of the decoded values, each with its lowest `_sequence`.
	Types map[ValueType]int64
	// errorRows counts the rows with rows.ReleasedError, by the location of their file.
	errorRows map[string]int64
	table     string
}

// ValueType is the `_schema_id` of a row, with the name of its type if the row has one.
type ValueType struct {
	ID   schema.ID
	Name string
}

// CountErrors returns the number of rows with rows.ReleasedError.
func (s *Survey) CountErrors() (n int64) {
	for _, count := range s.errorRows {
		n += count
	}
	return n
}

// Survey reads four small columns of the table's files until about the deadline. It returns nil if
// it must be called again.
func (t *Table) Survey(ctx context.Context, m *rows.Mapping, deadline time.Time) (*Survey, error) {
	if t.survey == nil || t.survey.table != t.ID() {
		t.survey = &Survey{Types: map[ValueType]int64{}, errorRows: map[string]int64{}, table: t.ID()}
	}
	s, current, hasWorked := t.survey, map[string]int64{}, false
	for f, err := range t.listDataFiles(ctx, *t.current.CurrentSnapshot()) {
		if err != nil {
			return nil, t.fail(ctx, err)
		}
		if _, isKnown := s.errorRows[f.FilePath()]; !isKnown {
			if hasWorked && time.Now().After(deadline) {
				return nil, nil //nolint:nilnil // see above
			}
			if err := t.surveyFile(ctx, f, m.FindTypeColumn()); err != nil {
				return nil, t.fail(ctx, err)
			}
			hasWorked = true
		}
		current[f.FilePath()] = s.errorRows[f.FilePath()]
	}
	s.errorRows, t.survey = current, nil
	return s, nil
}

func (t *Table) surveyFile(ctx context.Context, f iceberg.DataFile, typeColumn string) error {
	const rowBytes = 1 << 10
	columns := []string{rows.SchemaIDColumn, rows.ErrorColumn, rows.SequenceColumn}
	_, hasNames := t.current.CurrentSchema().FindFieldByName(typeColumn)
	if hasNames {
		columns = append(columns, typeColumn)
	}
	var errorRows int64
	for batch, err := range t.readRows(ctx, []table.FileScanTask{readWhole(f)}, rowBytes, columns...) {
		if err != nil {
			return err
		}
		column := func(name string) arrow.Array { return findColumn(batch, name) }
		ids, problems := column(rows.SchemaIDColumn).(*array.Int64), column(rows.ErrorColumn).(*array.String)
		sequences := column(rows.SequenceColumn).(*array.Int64)
		var names *array.String
		if hasNames {
			names = column(typeColumn).(*array.String)
		}
		for i := range ids.Len() {
			hasReleasedError := problems.IsValid(i) && strings.HasSuffix(problems.Value(i), rows.ReleasedError)
			if hasReleasedError {
				errorRows++
			}
			isDecoded := problems.IsNull(i) || hasReleasedError || strings.HasPrefix(problems.Value(i), "key: ")
			if ids.IsNull(i) || !isDecoded {
				continue
			}
			of := ValueType{ID: schema.ID(ids.Value(i))}
			if names != nil && names.IsValid(i) {
				of.Name = names.Value(i)
			}
			t.survey.addType(of, sequences.Value(i))
		}
		batch.Release()
	}
	t.survey.errorRows[f.FilePath()] = errorRows
	return nil
}

func (s *Survey) addType(of ValueType, sequence int64) {
	const maxTypes = 10_000 // a JSON record can have a field _type of its own
	if len(s.Types) >= maxTypes {
		of.Name = ""
	}
	if lowest, isKnown := s.Types[of]; !isKnown || sequence < lowest {
		s.Types[ValueType{of.ID, strings.Clone(of.Name)}] = sequence
	}
}

// RecordFaults commits the result of a survey, with the columns that its schemas were matched with.
func (t *Table) RecordFaults(ctx context.Context, m *rows.Mapping, faults []string) error {
	a := t.Begin()
	a.operation, a.State.IsChecked, a.State.Faults = table.OpReplace, true, faults
	if err := a.storeMapping(m); err != nil {
		return t.fail(ctx, err)
	}
	return a.Commit(ctx)
}

// Repair replaces the files that the result of m.PrepareRepair changes, in one commit, and returns
// the number of changed rows. left has the faults that remain.
func (t *Table) Repair(ctx context.Context, m *rows.Mapping, of *rows.Filler, left []string) (int64, error) {
	f, err := t.beginFill(ctx, m, of)
	if err != nil {
		return 0, t.fail(ctx, err)
	}
	for file, err := range t.listDataFiles(ctx, *f.base.CurrentSnapshot()) {
		if err == nil {
			err = f.fillFile(ctx, file)
		}
		if err != nil {
			return 0, t.fail(ctx, err)
		}
	}
	f.State.IsChecked, f.State.Faults = true, left
	return f.changed, t.fail(ctx, f.finish(ctx))
}
