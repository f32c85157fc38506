package metadata

import (
	"bytes"
	"io"
	"slices"

	"github.com/cespare/xxhash/v2"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/sizes"
	"github.com/malachilog/malachi/storage"
)

// GiveArc, TakeArc and DropArc are the steps of a vnode split. Package split decides their order.
// All are idempotent.

// chunkBytes is the size of the data in one TakeArc.
var chunkBytes = sizes.Get("metadata.chunk-bytes", 256<<10)

// GiveArc ends the source's ownership of an arc. The arc's state is frozen as View.Outgoing, and
// commands and lookups for its names return OutcomeStaleRoute.
type GiveArc struct {
	Target      uint32
	Arc         Arc
	RingVersion uint64
}

func (*GiveArc) routingName() (string, bool) { return "", false }

func (c *GiveArc) encodeTo(p *intrav1.MetadataCommand) {
	p.Body = &intrav1.MetadataCommand_GiveArc{GiveArc: &intrav1.GiveArc{
		Target: c.Target, Arc: &intrav1.HashArc{First: c.Arc.First, Last: c.Arc.Last}, RingVersion: c.RingVersion,
	}}
}

func (d *decoder) decodeGiveArc(p *intrav1.GiveArc) *GiveArc {
	return &GiveArc{Target: p.Target, Arc: Arc{p.Arc.GetFirst(), p.Arc.GetLast()}, RingVersion: p.RingVersion}
}

func (c *GiveArc) apply(s *state) Result {
	switch {
	case s.outgoing != nil && s.outgoing.Vnode() == c.Target:
		return Result{Outcome: OutcomeOK, Already: true}
	case s.outgoing != nil:
		return reject(OutcomeConflict, "another arc is moving")
	case c.Target <= s.vnode || c.Arc.Last < c.Arc.First:
		return reject(OutcomeInvalid, "malformed target or arc")
	case !s.ownsArc(c.Arc) || len(subtractArc(s.arcs, c.Arc)) == 0:
		return reject(OutcomeConflict, "the arc is not a part of the vnode's arcs")
	}
	rest, part := s.cut(c)
	rest.outgoing = &View{st: part}
	rest.interner = s.interner
	*s = rest
	return Result{Outcome: OutcomeOK}
}

func (s *state) ownsArc(arc Arc) bool {
	return slices.ContainsFunc(s.arcs, func(a Arc) bool { return a.Holds(arc.First) && a.Holds(arc.Last) })
}

func subtractArc(arcs []Arc, removed Arc) (out []Arc) {
	for _, a := range arcs {
		if a.First < removed.First {
			out = append(out, Arc{a.First, min(a.Last, removed.First-1)})
		}
		if a.Last > removed.Last {
			out = append(out, Arc{max(a.First, removed.Last+1), a.Last})
		}
	}
	return out
}

// cut divides the state in two. It only reads s, so it is safe on a View.
func (s *state) cut(c *GiveArc) (rest, part state) {
	rest, part = newState(), newState()
	rest.vnode, rest.arcs = s.vnode, subtractArc(s.arcs, c.Arc)
	part.vnode, part.arcs = c.Target, []Arc{c.Arc}
	for _, half := range []*state{&rest, &part} {
		half.level = max(s.level, storage.LevelShardSplits)
		half.cluster = s.cluster
		half.ringVersion = c.RingVersion
	}
	s.copyTopics(func(name string) *state {
		if c.Arc.Holds(HashName(name)) {
			return &part
		}
		return &rest
	})
	s.copyFloors(&rest)
	s.copyFloors(&part)
	// A compacted tombstone has no name, so both halves keep it. Otherwise an import could revive
	// the UID in one vnode while the other marks its objects for deletion.
	s.compacted.Ascend(func(uid storage.TopicUID) bool {
		rest.compacted.ReplaceOrInsert(uid)
		part.compacted.ReplaceOrInsert(uid)
		return true
	})
	return rest, part
}

// copyTopics adds everything that belongs to a name to the state that ownerOf returns for it.
func (s *state) copyTopics(ownerOf func(name string) *state) {
	if s.schemas.Version() > 0 {
		ownerOf(SchemasName).schemas = s.schemas
	}
	s.kafkaGroups.Ascend(func(e kafkaEntry) bool {
		ownerOf(e.name).storeMembers(e)
		return true
	})
	s.byUID.Ascend(func(e uidEntry) bool {
		owner := ownerOf(e.topic.Name)
		owner.put(e.topic)
		if e.topic.IsStaging() {
			owner.transactions = s.transactions
		}
		if marks, ok := s.marks.Get(marksEntry{topic: e.uid}); ok {
			owner.marks.ReplaceOrInsert(marks)
		}
		s.eachGroup(e.uid, "", func(g groupEntry) bool {
			owner.storeGroup(g)
			return true
		})
		return true
	})
	s.tombs.Ascend(func(e tombEntry) bool {
		ownerOf(e.tomb.Name).addTombstone(e.tomb)
		return true
	})
	s.nonces.Ascend(func(e nonceEntry) bool {
		ownerOf(e.name).nonces.ReplaceOrInsert(e)
		return true
	})
}

// TakeArc carries one chunk of the snapshot of an outgoing arc to an uninitialized vnode, which
// owns the arc after the last chunk. A first chunk of another snapshot restarts the transfer.
type TakeArc struct {
	Checksum, Size uint64 // of the whole snapshot
	Offset         uint64
	Data           []byte
}

func (*TakeArc) routingName() (string, bool) { return "", false }

func (c *TakeArc) encodeTo(p *intrav1.MetadataCommand) {
	p.Body = &intrav1.MetadataCommand_TakeArc{TakeArc: c.toProto()}
}

func (c *TakeArc) toProto() *intrav1.TakeArc {
	return &intrav1.TakeArc{Checksum: c.Checksum, Size: c.Size, Offset: c.Offset, Data: c.Data}
}

func (d *decoder) decodeTakeArc(p *intrav1.TakeArc) *TakeArc {
	return &TakeArc{Checksum: p.Checksum, Size: p.Size, Offset: p.Offset, Data: p.Data}
}

func (c *TakeArc) apply(s *state) Result {
	if len(s.arcs) > 0 { // loading again would undo the commands applied since
		return Result{Outcome: OutcomeOK, Already: true}
	}
	end := c.Offset + uint64(len(c.Data))
	switch have := s.received(c.Checksum, c.Size); {
	case len(c.Data) == 0 || end < c.Offset || end > c.Size:
		return reject(OutcomeInvalid, "malformed chunk")
	case end <= have:
		return Result{Outcome: OutcomeOK, Already: true}
	case c.Offset != have:
		return reject(OutcomeConflict, "the chunk is out of order")
	case have == 0:
		s.incoming = nil
	}
	s.incoming = append(s.incoming, c)
	if end < c.Size {
		return Result{Outcome: OutcomeOK}
	}
	// The limit is the vnode's level and not the binary's, so that all replicas decide alike.
	loaded, err := loadArc(s.incoming, max(s.level, storage.LevelShardSplits))
	s.incoming = nil // the chunks are dropped even if they are invalid
	if err != nil {
		return reject(OutcomeInvalid, "the chunks are not a valid snapshot of an arc")
	}
	loaded.level = max(loaded.level, s.level)
	*s = loaded
	return Result{Outcome: OutcomeOK}
}

// received returns how many bytes of a snapshot have arrived.
func (s *state) received(checksum, size uint64) uint64 {
	if len(s.incoming) == 0 {
		return 0
	}
	last := s.incoming[len(s.incoming)-1]
	if last.Checksum != checksum || last.Size != size {
		return 0
	}
	return last.Offset + uint64(len(last.Data))
}

func loadArc(chunks []*TakeArc, level storage.Level) (state, error) {
	sum := xxhash.New()
	var readers []io.Reader
	for _, c := range chunks {
		_, _ = sum.Write(c.Data)
		readers = append(readers, bytes.NewReader(c.Data))
	}
	if sum.Sum64() != chunks[0].Checksum {
		return state{}, corrupt("the checksum of the arc does not match")
	}
	st, err := readSnapshot(io.MultiReader(readers...), level)
	if err == nil && (len(st.arcs) == 0 || st.outgoing != nil) {
		err = corrupt("not the snapshot of an arc")
	}
	return st, err
}

// DropArc discards the outgoing arc, if it is Target's.
type DropArc struct{ Target uint32 }

func (*DropArc) routingName() (string, bool) { return "", false }

func (c *DropArc) encodeTo(p *intrav1.MetadataCommand) {
	p.Body = &intrav1.MetadataCommand_DropArc{DropArc: &intrav1.DropArc{Target: c.Target}}
}

func (d *decoder) decodeDropArc(p *intrav1.DropArc) *DropArc {
	return &DropArc{Target: p.GetTarget()}
}

func (c *DropArc) apply(s *state) Result {
	if s.outgoing == nil || s.outgoing.Vnode() != c.Target {
		return Result{Outcome: OutcomeOK, Already: true}
	}
	s.outgoing = nil
	return Result{Outcome: OutcomeOK}
}

// Vnode returns the ID of an initialized vnode.
func (v *View) Vnode() uint32 { return v.st.vnode }

// OwnsArc reports whether the vnode owns every hash of an arc.
func (v *View) OwnsArc(arc Arc) bool { return v.st.ownsArc(arc) }

// Outgoing returns the frozen state of the arc that is moving to another vnode, or nil. Its Vnode
// is the target, which may already have changed it, so it serves only cached lookups.
func (v *View) Outgoing() *View { return v.st.outgoing }

// Cut returns the two states that GiveArc would produce. The vnode must own the arc.
func (v *View) Cut(c *GiveArc) (rest, part *View) {
	rest, part = &View{}, &View{}
	rest.st, part.st = v.st.cut(c)
	return rest, part
}

// WithoutOutgoing returns the state that DropArc would produce.
func (v *View) WithoutOutgoing() *View {
	rest := *v
	rest.st.outgoing = nil
	return &rest
}

// Chunks returns the commands that load this state into an uninitialized vnode.
func (v *View) Chunks() ([]*TakeArc, error) {
	var image bytes.Buffer
	if err := v.WriteSnapshot(&image); err != nil {
		return nil, err
	}
	var chunks []*TakeArc
	next := TakeArc{Checksum: xxhash.Sum64(image.Bytes()), Size: uint64(image.Len())}
	for next.Data = range slices.Chunk(image.Bytes(), chunkBytes) {
		chunks = append(chunks, new(next))
		next.Offset += uint64(len(next.Data))
	}
	return chunks, nil
}

// HasChunk reports whether an uninitialized vnode has received a chunk.
func (v *View) HasChunk(c *TakeArc) bool { return c.Offset < v.st.received(c.Checksum, c.Size) }

// CheckChunks returns why a vnode at this level could not load the result of Chunks, or nil.
func CheckChunks(chunks []*TakeArc, level storage.Level) error {
	_, err := loadArc(chunks, level)
	return err
}

func (w *frameWriter) writeSplit(st *state) {
	if st.outgoing != nil {
		w.writeState(&st.outgoing.st)
	}
	for _, c := range st.incoming {
		w.writeFrame(frameChunk, c.toProto())
	}
}

func (r *frameReader) readSplit(st *state, h *intrav1.MetadataSnapshotHeader) error {
	// Only a shard that owns an arc can give one away, and the part that it gives has no split of
	// its own. Only a shard without arcs can be receiving one.
	isOutgoingMisplaced := h.Outgoing && (r.nested || len(st.arcs) == 0)
	isIncomingMisplaced := h.IncomingChunks > 0 && len(st.arcs) > 0
	if isOutgoingMisplaced || isIncomingMisplaced {
		return corrupt("misplaced state of a split")
	}
	if h.Outgoing {
		r.nested = true
		part, err := r.readState(st.level)
		if err != nil {
			return err
		}
		st.outgoing = &View{st: part}
	}
	for range h.IncomingChunks {
		var p intrav1.TakeArc
		if err := r.readFrame(frameChunk, &p); err != nil {
			return err
		}
		d := decoder{}
		st.incoming = append(st.incoming, d.decodeTakeArc(&p))
	}
	return nil
}
