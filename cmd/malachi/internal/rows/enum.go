package rows

// This file gives each number of a Protobuf enum one text in all rows: its newest symbol.

import (
	"maps"
	"slices"
	"strconv"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/shape"
)

const (
	// maxSymbols bounds those of all columns of a mapping.
	maxSymbols = 10 * maxColumns
	// maxUnnamed bounds Enum.Unnamed.
	maxUnnamed = 32
)

// Enum says which texts a string column has for the numbers of one family's field.
type Enum struct {
	// Family is a position in Mapping.Families.
	Family int `json:"family,omitempty"`
	// Version is the newest version that has given symbols.
	Version schema.ID `json:"version"`
	// Symbols has no text twice. It is shared, and so is replaced instead of modified.
	Symbols map[int32]string `json:"symbols"`
	// Unnamed has the numbers without a symbol that cells have. HasAnyNumber means that cells can
	// have further ones.
	Unnamed      []int32 `json:"unnamed,omitempty"`
	HasAnyNumber bool    `json:"any_number,omitempty"`
	// Released has symbols by version, because 0.8.0 gave each row those of its own version. After
	// followReleased, only a retired column has any, and only those that differ from Symbols.
	Released map[schema.ID]map[int32]string `json:"released,omitempty"`

	// numbers is the inverse of Symbols, once it is needed.
	numbers map[string]int32
}

func (e *Enum) isValid(families int) bool { return e != nil && e.Family >= 0 && e.Family < families }

// findEnum returns nil if no version of a family has given the column's field an enum.
func (c *Column) findEnum(family int) *Enum {
	for _, e := range c.Enums {
		if e.Family == family {
			return e
		}
	}
	return nil
}

// findNumber returns the number of a symbol in a row of a version. e may be nil.
func (e *Enum) findNumber(symbol string, id schema.ID) (_ int32, ok bool) {
	if e == nil {
		return 0, false
	}
	for number, released := range e.Released[id] {
		if released == symbol {
			return number, true
		}
	}
	if e.numbers == nil {
		e.numbers = invertSymbols(e.Symbols)
	}
	number, ok := e.numbers[symbol]
	return number, ok
}

func invertSymbols(symbols map[int32]string) map[string]int32 {
	numbers := make(map[string]int32, len(symbols))
	for number, symbol := range symbols {
		numbers[symbol] = number
	}
	return numbers
}

// parseEnumNumber takes the text of any value that Protobuf can read as an enum.
func parseEnumNumber(text string) (_ int32, ok bool) {
	switch text {
	case "false":
		return 0, true
	case "true":
		return 1, true
	}
	number, err := strconv.ParseInt(text, 10, 32)
	return int32(number), err == nil
}

// translate returns the cell for a number, or for a symbol that from has in a version. from may be
// nil. It returns any other text as it is, and notes the numbers that have no symbol.
func (e *Enum) translate(text string, from *Enum, id schema.ID) string {
	number, isSymbol := from.findNumber(text, id)
	if !isSymbol {
		var isNumber bool
		if number, isNumber = parseEnumNumber(text); !isNumber {
			return text
		}
	}
	if symbol, isNamed := e.Symbols[number]; isNamed {
		return symbol
	}
	switch {
	case e.HasAnyNumber || slices.Contains(e.Unnamed, number):
	case len(e.Unnamed) < maxUnnamed:
		e.Unnamed = append(e.Unnamed, number)
	default:
		e.Unnamed, e.HasAnyNumber = nil, true
	}
	if isSymbol { // it has exceeded a bound
		return text
	}
	return strconv.Itoa(int(number))
}

// mergeSymbols returns the newest symbol of each number. A removed number keeps its symbol, unless
// another number has taken that.
func mergeSymbols(older, newer map[int32]string) map[int32]string {
	merged, numbers := maps.Clone(newer), invertSymbols(newer)
	for number, symbol := range older {
		if _, isNamed := newer[number]; isNamed {
			continue
		}
		if _, isTaken := numbers[symbol]; isTaken {
			symbol = strconv.Itoa(int(number))
		}
		merged[number] = symbol
	}
	return merged
}

// isOutdatedBy reports whether a stored cell can have another text with some symbols.
func (e *Enum) isOutdatedBy(symbols map[int32]string) bool {
	for number, symbol := range symbols {
		present, isNamed := e.Symbols[number]
		if present != symbol && (isNamed || e.HasAnyNumber || slices.Contains(e.Unnamed, number)) {
			return true
		}
	}
	return false
}

// widenFor is widen, and also adds the symbols of other. That changes c itself, unless its cells
// must change too.
func (m *Mapping) widenFor(c, other *Column) *Column {
	wider := widen(c, other)
	if wider.findLeaf().Kind != shape.String {
		return wider
	}
	for _, added := range other.findLeaf().Enums {
		e := wider.findLeaf().findEnum(added.Family)
		if e == nil {
			e = startEnum(c, added)
			wider.findLeaf().Enums = append(wider.findLeaf().Enums, e)
		}
		symbols, version := mergeSymbols(e.Symbols, added.Symbols), added.Version
		if m.Families[e.Family].precedes(added.Version, e.Version) {
			symbols, version = mergeSymbols(added.Symbols, e.Symbols), e.Version
		}
		if e.Released != nil {
			maps.Copy(e.Released, added.Released) // followReleased decides about the cells
		} else if e.isOutdatedBy(symbols) {
			wider = copyType(wider)
			e = wider.findLeaf().findEnum(added.Family)
			e.Unnamed, e.HasAnyNumber = nil, false // the rewrite notes them again
		}
		e.Symbols, e.Version, e.numbers = symbols, version, nil
	}
	return wider
}

// startEnum describes the cells that a column has when its field first has symbols.
func startEnum(c *Column, first *Enum) *Enum {
	e := &Enum{Family: first.Family, Version: first.Version, Symbols: map[int32]string{}}
	hasFamily := slices.ContainsFunc(c.Sources, func(s *Source) bool { return s.Family == first.Family })
	switch leaf := c.findLeaf(); {
	case leaf.Kind != shape.String: // a rewrite follows
	case c.Released != "" && (first.Released != nil || len(c.Sources) == 0):
		e.Symbols, e.HasAnyNumber, e.Released = first.Symbols, true, maps.Clone(first.Released)
	case leaf.IsText && hasFamily: // earlier versions had integers
		e.HasAnyNumber = true
	}
	return e
}

// describeEnum returns the Enums of a sketch.
func (b *binder) describeEnum(t *shape.Type) []*Enum {
	if t.Symbols == nil || b.family < 0 {
		return nil
	}
	e := &Enum{Family: b.family, Version: b.id, Symbols: t.Symbols}
	if b.past == hasReleasedRows {
		e.Released = map[schema.ID]map[int32]string{b.id: t.Symbols}
	}
	return []*Enum{e}
}

// limitSymbols removes the symbols of a sketch if the mapping cannot store them for a column, which
// may be the sketch itself.
func (b *binder) limitSymbols(c, sketch *Column, path string) {
	added := sketch.findLeaf().findEnum(b.family)
	if added == nil {
		return
	}
	var stored map[int32]string
	if e := c.findLeaf().findEnum(b.family); e != nil && e != added {
		stored = e.Symbols
	}
	// Counting stops at the bound, because many fields can have one large enum.
	needed := 0
	for number, symbol := range added.Symbols {
		if stored[number] == "" {
			needed++
		}
		if needed > max(b.freeSymbols, 0) || len(symbol) > maxNameBytes {
			if !b.hasWarnedOfSymbols {
				b.say("warning: the enums of schema %d have too many or too long symbols, so the field %q, and "+
					"perhaps others, can have different symbols for one number", b.id, path)
			}
			sketch.findLeaf().Enums, b.hasWarnedOfSymbols = nil, true
			return
		}
	}
	b.freeSymbols -= needed
}

func (m *Mapping) countSymbols() (n int) {
	m.root.visitRecords("", func(record *Column, _ string) {
		for _, c := range record.Fields {
			for _, e := range c.findLeaf().Enums {
				if !c.IsRetired {
					n += len(e.Symbols)
				}
			}
		}
	})
	return n
}
