package world

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"net"
	"slices"
	"strings"

	"google.golang.org/protobuf/encoding/protowire"

	"github.com/malachilog/malachi/e2e/sim/memnet"
)

// The header of a frame of Raft messages starts with raftFramePrefix, and has these fields.
const (
	raftFramePrefix = "\xae\x7d\x00\x64"

	kindAt, lengthAt, headerSumAt, payloadSumAt, payloadAt = 2, 4, 12, 16, 20
)

// SilenceRaftGroup drops all messages of one Raft group, so that it loses its quorum while the
// other groups of the same brokers keep theirs. The ID 0 ends that.
func (w *World) SilenceRaftGroup(id uint64) { w.silenced.Store(id) }

// network is what a broker sees of the network.
type network struct {
	*memnet.Process
	world *World
}

func (n network) Dial(ctx context.Context, kind, addr string) (net.Conn, error) {
	c, err := n.Process.Dial(ctx, kind, addr)
	if err != nil || !strings.HasSuffix(addr, fmt.Sprint(":", raftPort)) {
		return c, err
	}
	return raftConn{c, n.world}, nil
}

// raftConn removes the messages of the silenced group from the frames that are written whole.
type raftConn struct {
	net.Conn
	world *World
}

func (c raftConn) Write(frame []byte) (int, error) {
	silenced := c.world.silenced.Load()
	if silenced == 0 || len(frame) < payloadAt || !bytes.HasPrefix(frame, []byte(raftFramePrefix)) ||
		binary.BigEndian.Uint64(frame[lengthAt:]) != uint64(len(frame)-payloadAt) {
		return c.Conn.Write(frame)
	}
	payload, header := removeGroup(frame[payloadAt:], silenced), make([]byte, payloadAt)
	copy(header, raftFramePrefix)
	binary.BigEndian.PutUint64(header[lengthAt:], uint64(len(payload)))
	binary.BigEndian.PutUint32(header[payloadSumAt:], crc32.ChecksumIEEE(payload))
	binary.BigEndian.PutUint32(header[headerSumAt:], crc32.ChecksumIEEE(header[kindAt:]))
	if _, err := c.Conn.Write(slices.Concat(header, payload)); err != nil {
		return 0, err
	}
	return len(frame), nil
}

// removeGroup returns a batch of Raft messages without those of a group. Both are in Protobuf.
func removeGroup(batch []byte, group uint64) (kept []byte) {
	const messageField = 1
	for len(batch) > 0 {
		number, _, length := protowire.ConsumeField(batch)
		if number != messageField || readGroup(batch[protowire.SizeTag(number):length]) != group {
			kept = append(kept, batch[:length]...)
		}
		batch = batch[length:]
	}
	return kept
}

// readGroup returns the group of a Raft message that starts with its length.
func readGroup(value []byte) uint64 {
	const groupField = 4
	message, _ := protowire.ConsumeBytes(value)
	for len(message) > 0 {
		number, _, length := protowire.ConsumeField(message)
		if number == groupField {
			group, _ := protowire.ConsumeVarint(message[protowire.SizeTag(number):])
			return group
		}
		message = message[length:]
	}
	return 0
}
