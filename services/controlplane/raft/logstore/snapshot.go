package logstore

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"path"

	"github.com/lni/dragonboat/v4/raftpb"

	"github.com/malachilog/malachi/storage/vfs"
)

// A snapshot file has a header, blocks that each end with a checksum, and a tail.
const (
	snapshotHeaderBytes = 1024
	snapshotBlockBytes  = 2<<20 + crc32.Size
	snapshotTailBytes   = 16
	snapshotMagic       = "\x3f\x5b\xcb\xf1\xfa\xba\x81\x9f"
	// snapshotPartitions is the number of directories over which the library spreads the shards.
	snapshotPartitions = 512
)

// CheckSnapshot verifies the snapshot that a replica starts from, if it has one. dir is the same as
// for Check.
func CheckSnapshot(files vfs.FS, dir string, r Replica) error {
	if r.Snapshot == 0 {
		return nil
	}
	name := path.Join(dir, fmt.Sprintf("snapshot-part-%d/snapshot-%d-%d/snapshot-%016[4]X/snapshot-%016[4]X.gbsnap",
		r.Shard%snapshotPartitions, r.Shard, r.ID, r.Snapshot))
	f, err := openReader(files, name)
	if err != nil {
		return inFile(name, err)
	}
	return inFile(name, errors.Join(checkSnapshotFile(f, f.Size()), f.Close()))
}

func checkSnapshotFile(f io.Reader, size int64) error {
	errTruncated := errors.New("it is truncated, or its end is corrupt")
	payloadBytes := size - snapshotHeaderBytes - snapshotTailBytes
	if payloadBytes <= 0 {
		return errTruncated
	}
	buffer := make([]byte, min(size, snapshotBlockBytes))
	header := buffer[:snapshotHeaderBytes]
	if _, err := io.ReadFull(f, header); err != nil {
		return err
	}
	if !isValidSnapshotHeader(header) {
		return errors.New("its header is corrupt")
	}
	for pos := int64(0); pos < payloadBytes; pos += snapshotBlockBytes {
		block := buffer[:min(payloadBytes-pos, snapshotBlockBytes)]
		if _, err := io.ReadFull(f, block); err != nil {
			return err
		}
		end := len(block) - crc32.Size
		if end <= 0 || !hasChecksum(block[:end], block[end:]) {
			return fmt.Errorf("the block at byte %d has a wrong checksum", snapshotHeaderBytes+pos)
		}
	}
	tail := buffer[:snapshotTailBytes]
	if _, err := io.ReadFull(f, tail); err != nil {
		return err
	}
	if binary.LittleEndian.Uint64(tail) != uint64(payloadBytes) || string(tail[8:]) != snapshotMagic {
		return errTruncated
	}
	return nil
}

// isValidSnapshotHeader checks a header, which is a length, a message and zeros. The message has a
// checksum of its other fields, which the library writes but never verifies.
func isValidSnapshotHeader(b []byte) bool {
	length, rest := binary.LittleEndian.Uint64(b), b[8:]
	var header raftpb.SnapshotHeader
	if length > uint64(len(rest)) || header.Unmarshal(rest[:length]) != nil || !isZero(rest[length:]) {
		return false
	}
	checksum := header.HeaderChecksum
	header.HeaderChecksum = nil
	covered, err := header.Marshal()
	return err == nil && hasChecksum(covered, checksum)
}

func hasChecksum(data, checksum []byte) bool {
	return bytes.Equal(checksum, binary.BigEndian.AppendUint32(nil, crc32.ChecksumIEEE(data)))
}
