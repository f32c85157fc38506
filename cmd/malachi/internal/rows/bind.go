package rows

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/shape"
	"github.com/malachilog/malachi/storage"
)

// Schemas come from tenants, and a small one can describe a huge tree.
const (
	// maxColumns counts those at all levels. Further fields get none.
	maxColumns = 2000
	// maxColumnDepth is the level at which a value becomes JSON text.
	maxColumnDepth = 20
	// maxBindings bounds the fields and aliases that are looked at for one schema.
	maxBindings = 5 * maxColumns
	// maxNameBytes is the longest name of a field that gets a column.
	maxNameBytes = 255
	// unknownPrecision is what Kafka Connect declares for a decimal without a precision.
	unknownPrecision = 64
	// widestScale is the scale for decimals that each have their own. It leaves room for any 64-bit
	// integer before the point.
	widestScale = 18
)

const valueField = shape.ValueField

// ErrFilesOutdated stops an export, which cannot rewrite its files. It is a storage.ErrConflict.
var ErrFilesOutdated = fmt.Errorf("the earlier files cannot represent that: %w", storage.ErrConflict)

// binding says where the values of one type of one schema go.
type binding struct {
	column *Column
	// kind and perSecond are those of the values, which can differ from those of the column.
	kind      shape.Kind
	perSecond int64
	path      string // of the field, for messages
	index     int    // of the column in its record
	items     *binding
	// enum, if not nil, has the symbols of the column, and declared those of the values, if any.
	enum, declared *Enum
	// fields has nil for a declared field without a column.
	fields map[string]*binding
	// branches, if not nil, has a binding for each type of a union, because fields of the same name
	// have different ones. The member typeField names a record's type.
	branches  map[string]*binding
	typeField string
	// hasUnknownBranch marks a union of JSON objects, which do not say whose fields they have.
	hasUnknownBranch bool
	// defaults are the fields whose absence means the cell absent.
	defaults    []*binding
	absent      any
	absentBytes int
}

// mode says what a binder may do for a version that may have no records.
type mode int

const (
	adoptsAll mode = iota
	// widensOnly adds no column.
	widensOnly
	// claimsOnly matches the version with the columns of 0.8.0, and changes none.
	claimsOnly
)

// past says which rows a family has while one of its versions is bound.
type past int

const (
	hasRows past = iota
	// hasNoRows lasts while an export first meets the family.
	hasNoRows
	// hasReleasedRows means that 0.8.0 can have written rows of the version itself.
	hasReleasedRows
)

// binder fits the types of one schema into the columns, which it changes as necessary. It changes
// nothing if it has seen the schema before.
type binder struct {
	*Mapping
	id schema.ID
	// family is the position of the schema's family, or -1 if no more sources can be stored.
	family int
	mode   mode
	past   past
	say    func(format string, args ...any)

	free, freeSymbols, freeDefaultBytes, bindings int
	enclosing                                     []*shape.Type
	depth                                         int

	hasChanged, hasWarnedOfSymbols bool
	// err is the first change that the format cannot follow.
	err error
}

// bindValue returns the binding of the root if the type is a record, and otherwise that of
// valueField. It returns nil if there are too many columns.
func (b *binder) bindValue(declared *shape.Type) (bound *binding) {
	b.free, b.freeSymbols = maxColumns+1-b.root.count(), maxSymbols-b.countSymbols()
	b.freeDefaultBytes = maxLargeDefaultBytes - b.countLargeDefaults()
	if hasFields(declared) {
		bound = b.bind(&b.root, declared, "")
	} else {
		field := shape.Field{Name: valueField, Type: declared}
		name := shape.Merge(declared.ListAlternatives()).Name
		wrapper := &shape.Type{Kind: shape.Record, Name: name, Fields: []shape.Field{field}}
		if root := b.bind(&b.root, wrapper, ""); root != nil {
			bound = root.fields[valueField]
		}
	}
	if b.hasChanged {
		b.nameColumns()
	}
	return bound
}

// hasFields reports whether a value's fields get the columns, instead of valueField.
func hasFields(declared *shape.Type) bool {
	t := shape.Merge(declared.ListAlternatives())
	return t.Kind == shape.Record && len(t.Fields) > 0 && !t.IsDecimal
}

// rewrite notes a change that earlier rows must follow.
func (b *binder) rewrite(format string, args ...any) {
	change := fmt.Sprintf("schema %d ", b.id) + fmt.Sprintf(format, args...)
	if b.format == Iceberg {
		b.say("%s: rewriting the earlier rows; until that has ended, a query of the field fails", change)
	} else if b.err == nil {
		b.err = fmt.Errorf("%s, and %w", change, ErrFilesOutdated)
	}
	b.hasChanged = true
}

// enter goes down into a type, until leave is called.
func (b *binder) enter(alternatives []*shape.Type) (leave func()) {
	outer := b.enclosing
	b.enclosing, b.depth = append(outer, alternatives...), b.depth+1
	return func() { b.enclosing, b.depth = outer, b.depth-1 }
}

// resolve returns the type that a column needs, and the schema's own types that it stands for. leaf
// is the kind that the innermost items of the column have now, if any.
func (b *binder) resolve(leaf shape.Kind, t *shape.Type) (*shape.Type, []*shape.Type) {
	alternatives := t.ListAlternatives()
	isRecursive := slices.ContainsFunc(
		alternatives,
		func(t *shape.Type) bool { return slices.Contains(b.enclosing, t) },
	)
	// A column that an earlier version made for a decimal keeps its kind, and so stays filled.
	mayBeDecimal := leaf != shape.String && leaf != shape.Record && b.depth > 0
	switch t = shape.Merge(alternatives); {
	case len(alternatives) == 0:
		t = &shape.Type{Kind: shape.Null}
	case mayBeDecimal && t.IsDecimal:
		t = &shape.Type{Kind: shape.Decimal, Scale: widestScale}
	case mayBeDecimal && t.Kind == shape.Decimal && t.Precision == unknownPrecision && t.Scale <= widestScale:
	case t.Kind == shape.Decimal && t.Precision > DecimalDigits,
		t.Kind == shape.Time && leaf == shape.String: // as in the tables of 0.8.0
		t = &shape.Type{Kind: shape.String}
	case isRecursive,
		b.depth >= maxColumnDepth && (t.Kind == shape.Record || t.Kind == shape.List || t.Kind == shape.Map):
		t = &shape.Type{Kind: shape.JSON}
	}
	return t, alternatives
}

// sketch returns the column that a type needs, without the fields of a record.
func (b *binder) sketch(leaf shape.Kind, declared *shape.Type) *Column {
	t, alternatives := b.resolve(leaf, declared)
	c := &Column{Kind: t.Kind, Scale: t.Scale, PerSecond: t.PerSecond, Enums: b.describeEnum(t)}
	switch {
	case t.Kind == shape.Null:
		c.Kind, c.IsNull = shape.JSON, true
	case t.Kind == shape.Record && len(t.Fields) == 0:
		c.Kind, c.IsEmpty = shape.JSON, true
	case t.Kind == shape.List || t.Kind == shape.Map:
		defer b.enter(alternatives)()
		c.Items = b.sketch(leaf, t.Items)
	}
	return c
}

// sketchFor is sketch for the next values of a column.
func (b *binder) sketchFor(c *Column, declared *shape.Type) *Column {
	return b.sketch(c.findLeaf().Kind, declared)
}

// bind takes a column that can hold the type. It returns nil if that is a record without columns.
func (b *binder) bind(c *Column, declared *shape.Type, path string) *binding {
	t, alternatives := b.resolve(c.findLeaf().Kind, declared)
	out := &binding{column: c, kind: t.Kind, perSecond: t.PerSecond, path: path}
	if timeLayouts[c.Kind] != "" {
		c.PerSecond = cmp.Or(c.PerSecond, t.PerSecond) // 0.8.0 did not store it
	}
	isPlainString := t.Kind == shape.String && t.Symbols == nil
	if e := c.findEnum(b.family); e != nil && e.Released == nil && !isPlainString {
		out.enum, out.declared = e, &Enum{Symbols: t.Symbols}
	}
	switch {
	case t.Kind == shape.Null:
		return out
	case c.IsNull: // it takes only JSON
		c.IsNull = false
	case c.Kind == shape.String && t.Kind != shape.String:
		c.IsText = true
	case c.Kind == shape.List && t.Kind != shape.List:
		out.items = b.bind(c.Items, declared, path)
	case c.Items != nil:
		defer b.enter(alternatives)()
		out.items = b.bind(c.Items, t.Items, path)
	case c.Kind == shape.Record:
		defer b.enter(alternatives)()
		b.bindRecord(out, t, alternatives)
	}
	if (c.Items != nil && out.items == nil) || (c.Kind == shape.Record && len(c.Fields) == 0) {
		return nil // Parquet has no empty groups
	}
	return out
}

// bindRecord binds the fields of each record type that a value can have.
func (b *binder) bindRecord(record *binding, merged *shape.Type, alternatives []*shape.Type) {
	record.fields = map[string]*binding{}
	for _, f := range merged.Fields {
		record.fields[f.Name] = nil
	}
	recordTypes := splitUnion(merged, alternatives)
	record.hasUnknownBranch = len(alternatives) > 1 && b.family >= 0 && b.versions().Type == schema.JSON
	groups, branches := b.groupFields(record.column, recordTypes), map[string]*binding{}
	for _, t := range recordTypes {
		if b.bindings += len(t.Fields)/16 + countAliases(t); b.bindings > maxBindings {
			return
		}
		branch := &binding{column: record.column, path: record.path, fields: map[string]*binding{}}
		branches[t.Name] = branch
		m := b.newMatcher(record.column, t, len(recordTypes) == 1)
		for i, position := range m.match(groups) {
			f := &t.Fields[i]
			bound, position := m.bindInGroup(position, f, groups[f], joinPath(record.path, f.Name))
			branch.fields[f.Name] = bound
			if first := record.fields[f.Name]; first == nil {
				record.fields[f.Name] = bound
			} else if first != bound {
				record.branches, record.typeField = branches, t.Fields[len(t.Fields)-1].Name
			}
			if bound == nil {
				continue
			}
			absent := m.claim(position, f, bound)
			if absent != nil && len(recordTypes) == 1 { // the records of a union omit no field of their own
				bound.absent, bound.absentBytes = absent, len(f.Default())
				record.defaults = append(record.defaults, bound)
			}
		}
		m.finish()
		if b.past == hasReleasedRows && b.format == Iceberg && b.family >= 0 && len(recordTypes) == 1 {
			m.noteStrays(record)
		}
	}
	// The commits of an export of 0.8.0 do not say whether its rows have undeclared members.
	if b.past == hasReleasedRows && b.format != Iceberg && b.versions().Type == schema.JSON && !merged.IsClosed {
		b.versions().HasUndeclared = true
	}
	if b.mode != claimsOnly {
		b.followRenames(record)
	}
}

func countAliases(t *shape.Type) int {
	n := len(t.Aliases)
	for _, f := range t.Fields {
		n += len(f.Aliases)
	}
	return n
}

func joinPath(record, field string) string {
	if record == "" {
		return field
	}
	return record + "." + field
}

// bindField binds a field to the column at a position, or to a new one for -1.
func (m *matcher) bindField(position int, f *shape.Field, declared *shape.Type, path string) (bound *binding) {
	if m.bindings++; m.bindings > maxBindings {
		return nil
	}
	if position < 0 {
		return m.addColumn(f, declared, path)
	}
	position = m.linkDuplicate(position, f, declared)
	c := m.record.Fields[position]
	want := m.sketchFor(c, declared)
	m.limitSymbols(c, want, path)
	// Every new export would stop again if a second family widened the column of the first.
	hasOnlyOthersRows := m.past == hasNoRows && !c.isNew
	if wider := widen(c, want); wider != c && hasOnlyOthersRows && !isPromotion(c, wider) {
		if len(m.listOwn(c)) == 0 {
			return m.addColumn(f, declared, path)
		}
		position = m.leaveColumn(position)
		c = m.record.Fields[position]
	}
	if wider := m.widenFor(c, want); wider != c {
		bound = m.widenColumn(position, c.withType(wider), declared, path)
	} else {
		bound = m.bind(c, declared, path)
	}
	if bound != nil {
		bound.index = position
	}
	return bound
}

func (m *matcher) addColumn(f *shape.Field, declared *shape.Type, path string) *binding {
	c := m.sketch("", declared)
	c.Field, c.isNew = f.Name, true
	if m.mode != adoptsAll || len(f.Name) > maxNameBytes || m.free < c.count() {
		return nil
	}
	m.free -= c.count()
	m.limitSymbols(c, c, path)
	bound := m.bind(c, declared, path)
	if bound != nil {
		bound.index = len(m.record.Fields)
		m.record.Fields, m.hasChanged = append(m.record.Fields, c), true
	}
	return bound
}

// leaveColumn moves the family's field to a copy of a column that has only other families' rows,
// and returns the copy's position. An export could not widen the column itself.
func (m *matcher) leaveColumn(position int) int {
	shared := m.record.Fields[position]
	own := shared.withType(shared)
	own.Name = ""
	own.keepSources(func(s *Source) bool { return s.Family == m.family })
	own.makeNew()
	shared.keepSources(func(s *Source) bool { return s.Family != m.family })
	position = len(m.record.Fields)
	for _, s := range own.Sources {
		m.byKey[s.key()] = append(m.byKey[s.key()], position)
	}
	m.record.Fields, m.free = append(m.record.Fields, own), m.free-own.count()
	return position
}

// keepSources removes the other sources in and below a column, and the nested columns that have had
// only those. The columns of 0.8.0 stay.
func (c *Column) keepSources(isKept func(*Source) bool) {
	c.Sources = slices.DeleteFunc(c.Sources, func(s *Source) bool { return !isKept(s) })
	if record := c.findLeaf(); record.Kind == shape.Record {
		for _, f := range record.Fields {
			f.keepSources(isKept)
		}
		record.dropFields(func(f *Column) bool { return len(f.Sources) == 0 && f.Released == "" })
	}
}

// makeNew declares that no row has a column, or any column below it.
func (c *Column) makeNew() {
	c.isNew, c.Released = true, ""
	for _, f := range c.findLeaf().Fields {
		f.makeNew()
	}
}

// widenColumn replaces the column at a position.
func (m *matcher) widenColumn(position int, wider *Column, declared *shape.Type, path string) *binding {
	if m.mode == claimsOnly {
		return nil
	}
	old, bound := m.record.Fields[position], m.bind(wider, declared, path)
	switch {
	case bound == nil:
	case old.isNew, m.past == hasNoRows, m.format != Iceberg && isPromotion(old, wider):
		wider.IsPending = old.IsPending
		m.record.Fields[position], m.hasChanged = wider, true
	case old.takes(wider):
		m.rewrite("changes the symbol of a number that the field %q can have in earlier rows", path)
		m.retire(m.record, position, wider)
	default:
		m.rewrite("changes the column of the field %q from %s to %s", path, old.describeType(), wider.describeType())
		m.retire(m.record, position, wider)
	}
	return bound
}

func (c *Column) describeType() string {
	switch {
	case c.IsEmpty:
		return "empty record"
	case c.IsNull:
		return "null"
	case c.Items != nil:
		return string(c.Kind) + " of " + c.Items.describeType()
	}
	return string(c.Kind)
}

// bindStored returns the binding for JSON that has the column's own types, such as a stored
// default.
func bindStored(c *Column) *binding {
	b := &binding{column: c, kind: c.Kind}
	if c.IsNull {
		b.kind = shape.Null
	} else if c.IsText {
		b.kind = shape.JSON
	}
	if c.Items != nil {
		b.items = bindStored(c.Items)
	}
	if c.Kind != shape.Record {
		return b
	}
	b.fields = map[string]*binding{}
	var fields []*binding
	for i, f := range c.Fields {
		if f.Into != 0 {
			continue
		}
		field := bindStored(f)
		field.index, b.fields[f.Field] = i, field
		fields = append(fields, field)
		for _, s := range f.Sources {
			b.fields[s.Field] = cmp.Or(b.fields[s.Field], field)
		}
	}
	bindStoredBranches(b, fields)
	return b
}

// readStored returns nil unless the whole JSON fits the column.
func readStored(c *Column, json string) any { return readWhole(bindStored(c), json) }

func readWhole(b *binding, json string) any {
	r := cellReader{in: newJSONDecoder([]byte(json)), keepsNanos: true}
	if cell := r.read(b); !r.hasMisfit {
		return cell
	}
	return nil
}
