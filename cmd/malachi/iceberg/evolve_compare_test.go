package main

// This file compares the columns that DuckDB has found with those that the oracle wants.

import (
	"encoding/json"
	"fmt"
	"maps"
	"math/big"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// columnTypes has the types of DuckDB that each kind of column can have.
var columnTypes = map[modelKind][]string{
	kindBoolean: {"boolean"}, kindInt64: {"bigint"}, kindDecimal: {"decimal", "ubigint"}, kindDouble: {"double"},
	kindString: {"varchar"}, kindJSONText: {"varchar"}, kindBytes: {"blob"}, kindDate: {"date"},
	kindTimestamp: {"timestamp with time zone"}, kindRecord: {"struct"}, kindList: {"list"}, kindMap: {"map"},
}

// readableName matches the names that a column can have as they are, in any script.
var readableName = regexp.MustCompile(`^[\p{Ll}\p{Lo}][\p{Ll}\p{Lo}\p{M}0-9_]*$`)

// nameNumber matches the number that a column gets if its field's name is taken.
var nameNumber = regexp.MustCompile(`_\d+$`)

// columnComparer lists the differences of one table or export.
type columnComparer struct{ isExport bool }

// compare accepts any of the kinds that a column can have.
func (c columnComparer) compare(path string, got *foundColumn, want *wantedColumn) []string {
	differences := []string{fmt.Sprintf("%s: got the type %s, want %s", path, got.Type, want.kind)}
	for _, permitted := range append([]*wantedColumn{want}, want.wider...) {
		if len(differences) > 0 && slices.Contains(columnTypes[permitted.kind], got.Type) {
			differences = c.compareContent(path, got, permitted)
		}
	}
	return differences
}

func (c columnComparer) compareContent(path string, got *foundColumn, want *wantedColumn) []string {
	if differences := compareCells(path, got, want); differences != nil {
		return differences
	}
	if want.items != nil {
		return c.compare(path+"[]", got.Items, want.items)
	}
	return c.compareFields(path+".", got.Fields, want.fields)
}

// compareCells compares each value, which implies equal counts, sums and distinct values.
func compareCells(path string, got *foundColumn, want *wantedColumn) []string {
	places := slices.Concat(slices.Collect(maps.Keys(got.Cells)), slices.Collect(maps.Keys(want.cells)))
	slices.Sort(places)
	var wrong []string
	for _, place := range slices.Compact(places) {
		gotText, wantText := "null", "null"
		if text, exists := got.Cells[place]; exists {
			gotText = strconv.Quote(normalizeCell(text, want.kind))
		}
		if text, exists := want.cells[place]; exists {
			wantText = strconv.Quote(text)
		}
		spelling, hasSpelling := want.spellings[place]
		if gotText != wantText && !(hasSpelling && gotText == strconv.Quote(spelling)) {
			wrong = append(wrong, fmt.Sprintf("in %s, got %s, want %s", place, gotText, wantText))
		}
	}
	if wrong == nil {
		return nil
	}
	examples := strings.Join(wrong[:min(len(wrong), 3)], "; ")
	return []string{fmt.Sprintf("%s: got %d values, want %d; %s", path, len(got.Cells), len(want.cells), examples)}
}

func normalizeCell(text string, kind modelKind) string {
	if number, err := strconv.ParseFloat(text, 64); kind == kindDouble && err == nil {
		return fmt.Sprint(number)
	}
	if kind == kindJSONText {
		return normalizeJSON(text)
	}
	return text
}

// normalizeJSON gives the same text to JSON that differs only in the order of members, in members
// that are null, or in the spelling of numbers.
func normalizeJSON(text string) string {
	in := json.NewDecoder(strings.NewReader(text))
	in.UseNumber()
	var value any
	if !json.Valid([]byte(text)) || in.Decode(&value) != nil {
		return "invalid JSON: " + text
	}
	return formatAsJSON(normalizeJSONValue(value))
}

func normalizeJSONValue(value any) any {
	switch v := value.(type) {
	case json.Number:
		number, _ := new(big.Rat).SetString(v.String())
		digits, _ := number.FloatPrec()
		return json.Number(number.FloatString(digits))
	case []any:
		for i, item := range v {
			v[i] = normalizeJSONValue(item)
		}
	case map[string]any:
		maps.DeleteFunc(v, func(_ string, member any) bool { return member == nil })
		for name, member := range v {
			v[name] = normalizeJSONValue(member)
		}
	}
	return value
}

// compareFields pairs each field with one column, and wants no other columns.
func (c columnComparer) compareFields(prefix string, got []*foundColumn, want []*wantedColumn) (differences []string) {
	unpaired := slices.Clone(got)
	var renamed []*wantedColumn
	for _, field := range want {
		i := slices.IndexFunc(unpaired, func(column *foundColumn) bool { return hasExactName(column, field, want) })
		if i < 0 || (c.isExport && !c.canHold(unpaired[i], field, want)) {
			renamed = append(renamed, field)
			continue
		}
		differences = append(differences, c.compare(prefix+unpaired[i].Name, unpaired[i], field)...)
		unpaired = slices.Delete(unpaired, i, i+1)
	}
	for _, field := range renamed {
		// Of the columns that can hold the field, take the one that differs least.
		best := -1
		fewest := []string{fmt.Sprintf("%s%s: got no column, want one", prefix, field.findNewestName())}
		for i, column := range unpaired {
			if !c.canHold(column, field, want) {
				continue
			}
			if found := c.compare(prefix+column.Name, column, field); best < 0 || len(found) < len(fewest) {
				best = i
				fewest = found
			}
		}
		differences = append(differences, fewest...)
		if best >= 0 {
			unpaired = slices.Delete(unpaired, best, best+1)
		}
	}
	for _, column := range unpaired {
		differences = append(differences,
			fmt.Sprintf("%s%s: got a column with the doc %q, want none", prefix, column.Name, column.Doc))
	}
	return differences
}

// hasExactName reports whether a column has the newest name of a field. If two fields have had that
// name last, it belongs to the newer one.
func hasExactName(column *foundColumn, field *wantedColumn, siblings []*wantedColumn) bool {
	isNewerOwner := func(other *wantedColumn) bool {
		return other.findNewestName() == column.Name && other.findNewestVersion() > field.findNewestVersion()
	}
	return column.Name == field.findNewestName() && !slices.ContainsFunc(siblings, isNewerOwner)
}

// canHold reports whether a column is a permitted place for a field that lacks its exact name.
func (c columnComparer) canHold(column *foundColumn, field *wantedColumn, siblings []*wantedColumn) bool {
	if !c.isExport {
		name := field.findNewestName()
		needsExactName := readableName.MatchString(name) && !field.sharesName(name, siblings)
		return !needsExactName && strings.Contains(column.Doc, `"`+name+`"`)
	}
	names := field.listExportNames(siblings)
	return slices.ContainsFunc(names, func(name string) bool {
		return column.Name == name || strings.HasPrefix(column.Name, name+"_")
	})
}

// listExportNames returns the field's first name or, if it has competed for a name, all its names.
func (w *wantedColumn) listExportNames(siblings []*wantedColumn) []string {
	names := slices.Collect(maps.Values(w.names))
	competes := func(name string) bool { // another field's column can have its name with a number
		return w.sharesName(name, siblings) || w.sharesName(nameNumber.ReplaceAllString(name, ""), siblings)
	}
	if slices.ContainsFunc(names, competes) {
		return names
	}
	return []string{w.firstName}
}

func (w *wantedColumn) findNewestVersion() int { return slices.Max(slices.Collect(maps.Keys(w.names))) }

func (w *wantedColumn) findNewestName() string { return w.names[w.findNewestVersion()] }

// sharesName reports whether another field has ever had a name, regardless of case.
func (w *wantedColumn) sharesName(name string, siblings []*wantedColumn) bool {
	for _, other := range siblings {
		for _, otherName := range other.names {
			if other != w && strings.EqualFold(name, otherName) {
				return true
			}
		}
	}
	return false
}
