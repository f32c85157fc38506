package main

// This file reads every column of tables and exports with DuckDB.

import (
	"encoding/json"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
)

// foundColumn is a column as testdata/columns.py prints it.
type foundColumn struct {
	Name, Doc, Type string
	// Cells has the text of the cells that are not null, by place. A place is the row's label,
	// followed by the position or the key in each enclosing list or map, as in "anna[1][k]".
	Cells  map[string]string
	Fields []*foundColumn
	Items  *foundColumn
}

// foundRows is the content of a table or an export.
type foundRows struct {
	// Failure is the error of DuckDB, if it could not read the rows.
	Failure string
	// Labels has each row's first header, or else its key, in the order of `_sequence`.
	Labels []string
	// Errors has `_error` by label, and Fields the columns other than the record's own.
	Errors map[string]string
	Fields []*foundColumn
}

// readColumns reads the directories of tables and exports in one process. Labels must be unique.
func (f *fixture) readColumns(directories ...string) map[string]foundRows {
	f.t.Helper()
	python := findTool(f.t, "iceberg-readers/bin/python")
	cmd := exec.CommandContext(f.t.Context(), python, slices.Concat([]string{"testdata/columns.py"}, directories)...)
	cmd.Env = append(os.Environ(), "HOME="+filepath.Dir(f.lake)) // DuckDB installs its extensions there
	var messages strings.Builder
	cmd.Stderr = &messages
	out, err := cmd.Output()
	if err != nil {
		f.t.Fatalf("read the columns: %v\n%s", err, &messages)
	}
	var found map[string]foundRows
	check(f.t, json.Unmarshal(out, &found))
	return found
}
