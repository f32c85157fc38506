package ledger

import "encoding/json"

// Layout is the part of a State that describes the columns of the values' fields.
type Layout struct {
	// Columns maps the fields of the values' schemas to columns.
	Columns json.RawMessage `json:"columns,omitempty"`
}
