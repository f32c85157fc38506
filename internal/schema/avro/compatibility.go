package avro

import (
	"errors"
	"slices"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/storage"
)

// promotions has the other kinds that each kind can read.
var promotions = map[kind][]kind{
	kindLong: {kindInt}, kindFloat: {kindInt, kindLong}, kindDouble: {kindInt, kindLong, kindFloat},
	kindBytes: {kindString}, kindString: {kindBytes},
}

// CheckReads implements schema.Schema, by the schema resolution of Avro's specification.
func (n *node) CheckReads(writer schema.Schema, b *schema.Budget) error {
	w, ok := writer.(*node)
	if !ok {
		return schema.ErrOtherType
	}
	r := resolver{budget: b, assumed: map[pair]bool{}}
	return r.check(n, w)
}

type pair struct{ reader, writer *node }

// resolver assumes that a pair of records fits from when it starts to compare them. That ends
// recursion, and compares a shared type only once.
type resolver struct {
	budget  *schema.Budget
	assumed map[pair]bool
	order   []pair // of the assumptions
}

func (r *resolver) check(reader, writer *node) error {
	if err := r.budget.Spend(1 + len(writer.name)/bytesPerStep); err != nil {
		return err
	}
	switch {
	case writer.kind == kindUnion:
		for _, branch := range writer.branches {
			if err := r.check(reader, branch); err != nil {
				return err
			}
		}
	case reader.kind == kindUnion:
		return r.findBranch(reader, writer)
	case changesUnit(reader.logical, writer.logical): // Avro allows it, but every value would be wrong
		return schema.Mismatchf("the scale of the decimal, or the unit of the time, has changed")
	case slices.Contains(promotions[reader.kind], writer.kind):
	case !reader.matches(writer):
		return schema.Mismatchf("%.200s cannot be read as %.200s", writer.name, reader.name)
	case reader.kind == kindFixed && reader.size != writer.size:
		return schema.Mismatchf("%d fixed bytes cannot be read as %d", writer.size, reader.size)
	case reader.kind == kindEnum && !reader.hasDefault:
		return r.checkSymbols(reader, writer)
	case reader.kind == kindRecord || reader.items != nil:
		return r.checkNested(reader, writer)
	}
	return nil
}

// matches compares the kinds and the names. A namespace may differ.
func (n *node) matches(writer *node) bool {
	namespace, short := n.splitName()
	from, was := writer.splitName()
	isAlias := (n.aliases[was] && from == namespace) || n.aliases[from+"."+was]
	return n.kind == writer.kind && (short == was || isAlias)
}

func (r *resolver) findBranch(reader, writer *node) error {
	failure := schema.Mismatchf("the reader's union has no branch for %.200s", writer.name)
	for _, branch := range reader.branches {
		before := len(r.order)
		err := r.check(branch, writer)
		if err == nil || errors.Is(err, storage.ErrTooLarge) {
			return err
		}
		for _, p := range r.order[before:] { // they can rest on the one that has failed
			delete(r.assumed, p)
		}
		r.order = r.order[:before]
		if branch.matches(writer) {
			failure = err
		}
	}
	return failure
}

func (r *resolver) checkSymbols(reader, writer *node) error {
	for _, symbol := range writer.symbols {
		if err := r.budget.Spend(1 + len(symbol)/bytesPerStep); err != nil {
			return err
		}
		if _, known := reader.index[symbol]; !known {
			return schema.Mismatchf("the reader's enum has neither the symbol %.200s nor a default", symbol)
		}
	}
	return nil
}

func (r *resolver) checkNested(reader, writer *node) error {
	if err := r.budget.Enter(); err != nil {
		return err
	}
	defer r.budget.Leave()
	if reader.items != nil {
		return schema.InField("[*]", r.check(reader.items, writer.items))
	}
	p := pair{reader, writer}
	if r.assumed[p] {
		return nil
	}
	r.assumed[p], r.order = true, append(r.order, p)
	for i := range reader.fields {
		if err := r.checkField(&reader.fields[i], writer); err != nil {
			return schema.InField(reader.fields[i].name, err)
		}
	}
	return nil
}

func (r *resolver) checkField(f *field, writer *node) error {
	var source *field
	for _, name := range slices.Concat([]string{f.name}, f.aliases) {
		if err := r.budget.Spend(1 + len(name)/bytesPerStep); err != nil {
			return err
		}
		if i, written := writer.index[name]; written && source == nil {
			source = &writer.fields[i]
		} else if written && source.name != name {
			return schema.Mismatchf("the writer has both %s and %s: remove an alias", source.name, name)
		}
	}
	if source != nil {
		return r.check(f.node, source.node)
	}
	if !f.hasDefault {
		return schema.Mismatchf("the writer lacks it, and the reader has no default: add one")
	}
	return (&encoder{end: storage.LimitRecord.Max, budget: r.budget}).writeDefault(f)
}
