package schema

import "github.com/malachilog/malachi/storage"

// The limits of one call of a Schema.
var (
	LimitDepth = storage.Limit{Name: "decode_depth", Subject: "decoded record", Unit: "levels", Max: 100}
	LimitSteps = storage.Limit{Name: "decode_steps", Subject: "work for a schema", Unit: "steps", Max: 1_000_000}
	LimitJSON  = storage.Limit{Name: "decoded_bytes", Subject: "decoded record", Unit: "bytes", Max: 8 << 20}
)

// A call is large beyond these amounts. A small one needs less than a MiB.
const (
	SmallBytes = 64 << 10
	smallSteps = 4096
)

// A Gate limits how many large calls run at a time.
type Gate interface {
	// Pass waits until the call may go on. After false, its budget is exhausted.
	Pass() bool
}

// Budget counts the work of one call while it is done. A step is about one value: it takes well
// under a microsecond, and allocates at most about a hundred bytes. The zero value is unspent.
type Budget struct {
	// Gate, if not nil, is passed once, before the call becomes large.
	Gate Gate

	steps, depth int
}

// Grow passes the gate. Errors: *storage.LimitError.
func (b *Budget) Grow() error {
	if gate := b.Gate; gate != nil {
		b.Gate = nil
		if !gate.Pass() {
			b.steps += LimitSteps.Max + 1
		}
	}
	if b.steps > LimitSteps.Max {
		return LimitSteps.Exceeded(0)
	}
	return nil
}

// CheckOutput takes the bytes of JSON that the call has produced. Errors: *storage.LimitError.
func (b *Budget) CheckOutput(size int) error {
	if size <= SmallBytes {
		return nil
	}
	return b.checkLargeOutput(size)
}

func (b *Budget) checkLargeOutput(size int) error {
	if size > LimitJSON.Max {
		return LimitJSON.Exceeded(0)
	}
	return b.Grow()
}

// Spend counts steps before they are taken. A count that has overflowed exhausts it. Errors:
// *storage.LimitError.
func (b *Budget) Spend(steps int) error {
	if b.steps += int(min(uint(steps), uint(LimitSteps.Max)+1)); b.steps > smallSteps {
		return b.Grow()
	}
	return nil
}

// Enter begins a nested value, which Leave ends. Errors: *storage.LimitError.
func (b *Budget) Enter() error {
	if b.depth++; b.depth > LimitDepth.Max {
		return LimitDepth.Exceeded(0)
	}
	return nil
}

// Leave ends a nested value.
func (b *Budget) Leave() { b.depth-- }

// Steps returns the work so far, for the caller's rate limit.
func (b *Budget) Steps() int { return b.steps }

// CheckJSON refuses JSON text that is too large or too deep, and spends a step for each of its
// values, before a parser gets it. The text need not be valid. Errors: *storage.LimitError.
func (b *Budget) CheckJSON(text []byte, nesting storage.Limit) error {
	if len(text) > LimitJSON.Max {
		return LimitJSON.Exceeded(len(text))
	}
	values, depth, quoted := 1, 0, false
	for i := 0; i < len(text); i++ {
		switch c := text[i]; {
		case c == '"':
			quoted = !quoted
		case quoted && c == '\\':
			i++
		case quoted:
		case c == ',':
			values++
		case c == '{' || c == '[':
			values, depth = values+1, depth+1
			if depth > nesting.Max {
				return nesting.Exceeded(0)
			}
		case c == '}' || c == ']':
			depth = max(depth-1, 0)
		}
	}
	return b.Spend(values)
}
