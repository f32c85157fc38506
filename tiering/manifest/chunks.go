package manifest

import (
	"encoding/binary"
	"hash/crc32"
)

const (
	chunkedVersion = 2
	offsetsVersion = 3 // of a file or chunk that has a Kafka group
	namesVersion   = 4 // of one that has a name of storage.LevelKafkaGroupNames
	// maxChunkedBytes exceeds what the metadata accepts: 100,000 groups with
	// 2,048 positions each take less than half of it.
	maxChunkedBytes = 16 << 30
)

// needsChunks reports whether groups exceed a version 1 file.
func needsChunks(groups []GroupPosition) bool { return countFitting(groups) < len(groups) }

// countFitting returns how many of the first groups fit a version 1 file. Within
// maxMessages, positions and names cannot reach MaxBytes.
func countFitting(groups []GroupPosition) int {
	messages := 0
	for i := range groups {
		messages += 2 + len(groups[i].Frontier.Positions) // the group, its cursor, and the positions
		messages += len(groups[i].Offsets) + groups[i].Offsets.CountMetadata()/32
		if len(groups[i].Name) > MaxName {
			messages += len(groups[i].Name) / 32
		}
		if i == MaxGroups || (i > 0 && messages > maxMessages) {
			return i
		}
	}
	return len(groups)
}

func (g *Groups) encodeChunked() ([]byte, error) {
	file := append([]byte(nil), make([]byte, headBytes)...) // finishFile fills the head
	for rest := g.Groups; len(rest) > 0; {
		n := countFitting(rest)
		chunk, err := g.encodeChunk(rest[:n])
		if err != nil {
			return nil, err
		}
		file = append(file, chunk...)
		rest = rest[n:]
	}
	return finishFile(file, chunkedVersion, kindGroups), nil
}

// isChunked reports whether b is an undamaged file of chunked groups.
func isChunked(b []byte) bool {
	le, n := binary.LittleEndian, len(b)
	if n < headBytes+4 || le.Uint64(b) != magic {
		return false
	}
	hasChunkedHeader := le.Uint16(b[8:]) == chunkedVersion && le.Uint16(b[10:]) == kindGroups
	isComplete := le.Uint32(b[12:]) == uint32(n)
	return hasChunkedHeader && isComplete && le.Uint32(b[n-4:]) == crc32.Checksum(b[:n-4], castagnoli)
}

func decodeChunked(b []byte) (all *Groups, err error) {
	for rest := b[headBytes : len(b)-4]; all == nil || len(rest) > 0; {
		if len(rest) < headBytes {
			return nil, corrupt("truncated chunk")
		}
		n := min(int(binary.LittleEndian.Uint32(rest[12:])), len(rest))
		g, err := decodeChunk(rest[:n])
		switch {
		case err != nil:
			return nil, err
		case all == nil:
			all = g
		case g.Ref() != all.Ref():
			return nil, corrupt("chunk of %s", g.Ref().Key())
		default:
			all.Groups = append(all.Groups, g.Groups...)
		}
		rest = rest[n:]
	}
	return all, nil
}
