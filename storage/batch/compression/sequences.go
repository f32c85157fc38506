package compression

import (
	"encoding/binary"
	"math/bits"
)

// A sequence of a zstd block has three fields, each with its own FSE table.
const (
	literalLength = iota
	matchDistance
	matchLength
	fieldCount
)

const maxAccuracy, maxSymbols = 9, 53

// zstdField has the constants of a field: see RFC 8878, sections 3.1.1.3.2.1 and 3.1.1.3.2.2.
type zstdField struct {
	maxAccuracy, symbols int
	predefined           distribution
	// extraBits is the number of bits that complete the value of each symbol.
	extraBits [maxSymbols]uint8
}

var zstdFields = [fieldCount]zstdField{
	literalLength: {
		maxAccuracy: maxAccuracy, symbols: 36,
		predefined: distribution{6, [maxSymbols]int16{
			4, 3, 2, 2, 2, 2, 2, 2, 2, 2, 2, 2, 2, 1, 1, 1, 2, 2, 2, 2, 2, 2, 2, 2, 2, 3, 2, 1, 1, 1, 1, 1,
			-1, -1, -1, -1,
		}},
		extraBits: [maxSymbols]uint8{16: 1, 1, 1, 1, 2, 2, 3, 3, 4, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16},
	},
	matchDistance: {
		maxAccuracy: 8, symbols: 32,
		predefined: distribution{5, [maxSymbols]int16{
			1, 1, 1, 1, 1, 1, 2, 2, 2, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, -1, -1, -1, -1, -1,
		}},
		// Each symbol is the number of its own extra bits.
	},
	matchLength: {
		maxAccuracy: maxAccuracy, symbols: maxSymbols,
		predefined: distribution{6, [maxSymbols]int16{
			1, 4, 3, 2, 2, 2, 2, 2, 2, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1,
			1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, -1, -1, -1, -1, -1, -1, -1,
		}},
		extraBits: [maxSymbols]uint8{32: 1, 1, 1, 1, 2, 2, 3, 3, 4, 4, 5, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16},
	},
}

// zstdSequences checks the sequences of a frame's blocks, which inherit its tables and distances.
type zstdSequences struct {
	tables [fieldCount]fseTable
	recent [3]uint64 // distances, from the latest
	// isQuick decodes only the first sequence of each block, and refuses it if it might be invalid.
	isQuick bool
}

// check reports whether the tables of a block are within their limits, and its distances are valid.
func (z *zstdSequences) check(in *cursor) bool {
	const predefined, oneSymbol, described = 0, 1, 2 // otherwise, the previous table applies
	count := in.readNumber(1)
	switch {
	case count == 0:
		return true
	case count == 255:
		count = 0x7f00 + in.readNumber(2)
	case count >= 128:
		count = (count-128)<<8 + in.readNumber(1)
	}
	modes := in.readNumber(1)
	for i := range z.tables {
		switch table, field := &z.tables[i], &zstdFields[i]; modes >> (6 - 2*i) & 3 {
		case predefined:
			table.build(&field.predefined, field)
		case oneSymbol:
			symbol := in.readNumber(1)
			if symbol >= uint64(field.symbols) {
				return false
			}
			var d distribution
			d.probabilities[symbol] = 1
			table.build(&d, field)
		case described:
			d, ok := readDistribution(in, field.symbols)
			if !ok || d.accuracy > field.maxAccuracy {
				return false
			}
			table.build(&d, field)
		}
	}
	return z.hasDistances(openBitStream(in.rest), count)
}

// hasDistances reports whether no sequence has the distance 0. Go's decoder takes it for 1, and the
// C library refuses it. It comes from subtracting 1 from the latest distance.
func (z *zstdSequences) hasDistances(in bitStream, count uint64) bool {
	const lastRepeat = 3 // up to this value, a sequence refers to a recent distance
	literals, distances, matches := &z.tables[literalLength], &z.tables[matchDistance], &z.tables[matchLength]
	l := literals.states[in.read(literals.accuracy)]
	d := distances.states[in.read(distances.accuracy)]
	m := matches.states[in.read(matches.accuracy)]
	first, second, third := z.recent[0], z.recent[1], z.recent[2]
	for left := count; left > 0; left-- {
		value := 1<<d.symbol + in.read(d.symbol)
		index := value
		if l.symbol == 0 { // without literals, the latest distance would continue the previous match
			index++
		}
		switch {
		case z.isQuick:
			return value > lastRepeat || index != 4
		case value > lastRepeat:
			first, second, third = value-lastRepeat, first, second
		case index == 2:
			first, second = second, first
		case index == 3:
			first, second, third = third, first, second
		case index == 4:
			first, second, third = first-1, first, second
		}
		if first == 0 {
			return false
		}
		in.unread -= int(m.extraBits + l.extraBits)
		if left == 1 {
			z.recent = [3]uint64{first, second, third}
			return in.unread == 0
		}
		next := in.read(l.bits + m.bits + d.bits)
		d, next = distances.follow(d, next)
		m, next = matches.follow(m, next)
		l, _ = literals.follow(l, next)
	}
	return false // the count 0 was padded
}

// distribution describes an FSE table of 1<<accuracy states. The probability of a symbol is the
// number of its states, or -1 for less than one.
type distribution struct {
	accuracy      int
	probabilities [maxSymbols]int16
}

// readDistribution fails beyond a number of symbols: see RFC 8878, section 4.1.1.
func readDistribution(in *cursor, symbols int) (d distribution, ok bool) {
	var pending, pendingBits int
	readBits := func(n int) int {
		for ; pendingBits < n; pendingBits += 8 {
			pending |= int(in.readNumber(1)) << pendingBits
		}
		value := pending & (1<<n - 1)
		pending >>= n
		pendingBits -= n
		return value
	}
	d.accuracy = readBits(4) + 5
	points := 1 << d.accuracy
	for symbol := 0; points > 0 && symbol < symbols; symbol++ {
		// The value is from 0 to points+1. The unused codes let the lowest values save a bit.
		width := bits.Len(uint(points + 1))
		short := 1<<width - 1 - (points + 1)
		value := readBits(width - 1)
		if value >= short && readBits(1) == 1 {
			value += 1<<(width-1) - short
		}
		probability := value - 1
		d.probabilities[symbol] = int16(probability)
		points -= max(probability, -probability)
		// The number of further zeros follows a zero.
		for zeros := 3; probability == 0 && zeros == 3; symbol += zeros {
			zeros = readBits(2)
		}
	}
	return d, points == 0 && !in.isTruncated
}

type fseTable struct {
	accuracy uint8
	states   [1 << maxAccuracy]fseState
}

// fseState yields a symbol. The next state is base, plus a number of that many bits.
type fseState struct {
	base                    uint16
	bits, symbol, extraBits uint8
}

// follow returns the state after s, which takes the lowest bits of n, and the other bits.
func (t *fseTable) follow(s fseState, n uint64) (_ fseState, rest uint64) {
	return t.states[uint64(s.base)+n&(1<<(s.bits&63)-1)], n >> (s.bits & 63)
}

// build replaces the table: see RFC 8878, section 4.1.1.
func (t *fseTable) build(d *distribution, field *zstdField) {
	t.accuracy = uint8(d.accuracy)
	size := 1 << d.accuracy
	next, free := d.probabilities, size
	for symbol, probability := range d.probabilities {
		if probability == -1 {
			free--
			t.states[free].symbol, next[symbol] = uint8(symbol), 1
		}
	}
	// The step is odd, so it visits every state.
	at, step := 0, size>>1+size>>3+3
	for symbol, probability := range d.probabilities {
		for left := probability; left > 0; at = (at + step) & (size - 1) {
			if at < free {
				t.states[at].symbol = uint8(symbol)
				left--
			}
		}
	}
	for i := range size {
		s := &t.states[i]
		n := int(next[s.symbol])
		next[s.symbol]++
		s.bits = uint8(d.accuracy + 1 - bits.Len(uint(n)))
		s.base, s.extraBits = uint16(n<<s.bits-size), field.extraBits[s.symbol]
	}
}

// bitStream reads from the last bit to the first. Past the first, its results are arbitrary.
type bitStream struct {
	data   []byte // at least a word
	unread int    // bits
}

const wordBytes = 8

// openBitStream skips the padding of the last byte, which ends with its highest 1.
func openBitStream(data []byte) (s bitStream) {
	if len(data) > 0 {
		s.unread = 8*(len(data)-1) + bits.Len8(data[len(data)-1]) - 1
	}
	s.data = data
	if len(data) < wordBytes {
		s.data = append(make([]byte, 0, wordBytes), data...)[:wordBytes]
	}
	return s
}

// read returns a number of up to 32 bits.
func (s *bitStream) read(n uint8) uint64 {
	s.unread -= int(n)
	at := max(min(s.unread>>3, len(s.data)-wordBytes), 0)
	return binary.LittleEndian.Uint64(s.data[at:]) >> ((s.unread - 8*at) & 63) & (1<<(n&63) - 1)
}

// hasRun reports whether b has n equal bytes in a row.
func hasRun(b []byte, n int) bool {
	for end := n - 1; end < len(b); {
		length := 1
		for length < n && b[end-length] == b[end] {
			length++
		}
		if length == n {
			return true
		}
		end += n - length
	}
	return false
}
