package ledger

import "encoding/json"

// Layout is the part of a State that describes the columns of the values' fields.
type Layout struct {
	// Columns and Families map the fields of the values' schemas to columns.
	Columns  json.RawMessage `json:"columns,omitempty"`
	Families json.RawMessage `json:"families,omitempty"`
	// RewriteBefore, if not 0, is the `_sequence` below which rows can lack the cells of a pending
	// column.
	RewriteBefore int64 `json:"rewrite_before,omitempty"`
	// RewriteAfter, if not 0, is a sequence number after which all files have the pending columns.
	RewriteAfter int64 `json:"rewrite_after,omitempty"`
	// Misfits counts the rows that were not decoded, or in which a field did not fit its column.
	Misfits int64 `json:"misfits,omitempty"`
	// IsChecked means that Faults has all that a repair would correct in the rows of 0.8.0.
	IsChecked bool     `json:"checked,omitempty"`
	Faults    []string `json:"faults,omitempty"`
}

// IsRewriting reports whether a column is pending.
func (l *Layout) IsRewriting() bool { return l.RewriteBefore > 0 }

// NeedsCheck reports whether 0.8.0 has made typed rows, and no one has looked for its faults yet.
func (l *Layout) NeedsCheck() bool { return !l.IsChecked && len(l.Columns) > 0 }
