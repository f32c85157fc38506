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
	symbols    int
	predefined distribution
	// extraBits is the number of bits that complete the value of each symbol.
	extraBits [maxSymbols]uint8
}

var zstdFields = [fieldCount]zstdField{
	literalLength: {
		symbols: 36,
		predefined: distribution{6, [maxSymbols]int16{
			4, 3, 2, 2, 2, 2, 2, 2, 2, 2, 2, 2, 2, 1, 1, 1, 2, 2, 2, 2, 2, 2, 2, 2, 2, 3, 2, 1, 1, 1, 1, 1,
			-1, -1, -1, -1,
		}},
		extraBits: [maxSymbols]uint8{16: 1, 1, 1, 1, 2, 2, 3, 3, 4, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16},
	},
	matchDistance: {
		symbols: 32,
		predefined: distribution{5, [maxSymbols]int16{
			1, 1, 1, 1, 1, 1, 2, 2, 2, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, -1, -1, -1, -1, -1,
		}},
		// Each symbol is the number of its own extra bits.
	},
	matchLength: {
		symbols: maxSymbols,
		predefined: distribution{6, [maxSymbols]int16{
			1, 4, 3, 2, 2, 2, 2, 2, 2, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1,
			1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, -1, -1, -1, -1, -1, -1, -1,
		}},
		extraBits: [maxSymbols]uint8{32: 1, 1, 1, 1, 2, 2, 3, 3, 4, 4, 5, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16},
	},
}

// completeValue returns the value of a symbol, above the field's lowest value.
func (f *zstdField) completeValue(symbol uint8, in *bitStream) uint64 {
	value := in.read(f.extraBits[symbol])
	for _, extra := range f.extraBits[:symbol] {
		value += 1 << extra
	}
	return value
}

// zstdTables describes the table of each field. A block can inherit tables from the previous one.
type zstdTables [fieldCount]distribution

// read reads the header of a block's sequences, and returns their number.
func (t *zstdTables) read(in *cursor) (count uint64, ok bool) {
	const predefined, oneSymbol, described, inherited = 0, 1, 2, 3
	const minDescribedBytes = 4
	switch count = in.readNumber(1); {
	case count == 255:
		count = 0x7f00 + in.readNumber(2)
	case count >= 128:
		count = (count-128)<<8 + in.readNumber(1)
	}
	if count == 0 {
		return 0, true
	}
	modes := in.readNumber(1)
	for i := range t {
		switch table, field := &t[i], &zstdFields[i]; modes >> (6 - 2*i) & 3 {
		case predefined:
			*table, ok = field.predefined, true
		case oneSymbol:
			symbol := in.readNumber(1)
			if ok = symbol < uint64(field.symbols); ok {
				*table = distribution{}
				table.probabilities[symbol] = 1
			}
		case described:
			// klauspost/compress before 1.21 needs these bytes, and a symbol other than 0.
			isLongEnough := len(in.rest) >= minDescribedBytes
			*table, ok = readDistribution(in, field.symbols)
			ok = ok && isLongEnough && int(table.probabilities[0]) < 1<<table.accuracy
		case inherited:
			ok = *table != distribution{}
		}
		if !ok {
			return 0, false
		}
	}
	return count, true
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
	if d.accuracy > maxAccuracy {
		return d, false
	}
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
	base         uint16
	bits, symbol uint8
}

// start reads an initial state.
func (t *fseTable) start(in *bitStream) fseState { return t.states[in.read(t.accuracy)] }

// follow reads the state after s.
func (t *fseTable) follow(s fseState, in *bitStream) fseState {
	return t.states[uint64(s.base)+in.read(s.bits)]
}

// build replaces the table: see RFC 8878, section 4.1.1.
func (t *fseTable) build(d *distribution) {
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
		s.base = uint16(n<<s.bits - size)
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
