package lake

import (
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"slices"

	"github.com/apache/iceberg-go"

	"github.com/malachilog/malachi/cmd/malachi/iceberg/ledger"
	"github.com/malachilog/malachi/cmd/malachi/internal/rows"
)

// ReadMapping returns the columns of the loaded version. Errors: ledger.ErrUnfit.
func (t *Table) ReadMapping() (*rows.Mapping, error) {
	var columns []*rows.Column
	var families []*rows.Family
	parse := func(text json.RawMessage, into any) bool { return len(text) == 0 || json.Unmarshal(text, into) == nil }
	isParsed := parse(t.State.Columns, &columns) && parse(t.State.Families, &families)
	m, isValid := rows.RestoreMapping(rows.Iceberg, columns, families)
	if !isParsed || !isValid {
		return nil, fmt.Errorf("the columns in the table's property %s are damaged: set it to its last value: %w",
			ledger.Property, ledger.ErrUnfit)
	}
	// Athena cannot read a table of S3 Tables that has a capital letter in a column's name.
	m.LowersNames = t.isMaintainedByCatalog()
	followFields(m, t.current.CurrentSchema().Fields(), m.Record())
	return m, nil
}

// followFields finds the fields of a record's columns, and reserves the names of the others. A
// column keeps the name that another engine has given it, and a dropped column gets a new field.
func followFields(m *rows.Mapping, fields []iceberg.NestedField, record *rows.Column) {
	byID, byName := map[int]*iceberg.NestedField{}, map[string]*iceberg.NestedField{}
	for i := range fields {
		byID[fields[i].ID], byName[fields[i].Name] = &fields[i], &fields[i]
	}
	for i, c := range record.Fields {
		f := byID[c.ID]
		if c.ID == 0 { // 0.8.0 stored no IDs
			f = byName[nameColumn(c, i)]
		}
		if f == nil {
			c.ID = 0
			continue
		}
		c.ID = f.ID
		if !c.IsPending && !c.IsRetired {
			c.Name = f.Name
		}
		followType(m, f.Type, c)
	}
	for i, c := range record.Fields {
		delete(byName, nameColumn(c, i))
	}
	m.ReserveNames(record, slices.Collect(maps.Keys(byName)))
}

func followType(m *rows.Mapping, t iceberg.Type, c *rows.Column) {
	switch t := t.(type) {
	case *iceberg.StructType:
		followFields(m, t.FieldList, c)
	case *iceberg.ListType:
		followType(m, t.Element, cmp.Or(c.Items, c))
	case *iceberg.MapType:
		followType(m, t.ValueType, cmp.Or(c.Items, c))
	}
}

// StoreMapping puts columns that an attempt has adopted into its state.
func StoreMapping(state *ledger.State, m *rows.Mapping) (err error) {
	if len(m.Columns()) == 0 {
		return nil
	}
	state.IsChecked = !state.NeedsCheck()
	if m.HasNewRewrite() {
		state.RewriteBefore, state.RewriteAfter = max(state.Rows, 1), 0
	}
	if state.Columns, err = json.Marshal(m.Columns()); err != nil {
		return err
	}
	state.Families, err = json.Marshal(m.Families)
	return err
}

// storeMapping makes the attempt's schema and state those of a mapping.
func (a *Attempt) storeMapping(m *rows.Mapping) error {
	if err := a.adopt(m.Layout()); err != nil {
		return err
	}
	return StoreMapping(&a.State, m)
}
