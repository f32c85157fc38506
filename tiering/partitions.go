package tiering

// partitionFloor keeps a size limit from taking a partition below Input.PartitionBytes, so that a
// busy partition cannot displace the records of a quiet one. Its maps are nil if there is no floor.
type partitionFloor struct {
	minBytes  uint64
	remaining map[int32]uint64
	// reached has the partitions whose oldest segment is kept. All their later segments must then
	// be kept too, including those in other ranges.
	reached map[int32]bool
}

func (p *planner) newPartitionFloor() partitionFloor {
	if p.in.PartitionBytes == 0 {
		return partitionFloor{}
	}
	f := partitionFloor{p.in.PartitionBytes, map[int32]uint64{}, map[int32]bool{}}
	for _, l := range p.live {
		f.remaining[p.in.Ranges[l.r].Partition] += l.s.Bytes
	}
	return f
}

// allows reports whether a partition can give up this many bytes.
func (f partitionFloor) allows(partition int32, bytes uint64) bool {
	return f.minBytes == 0 || (!f.reached[partition] && f.remaining[partition] >= f.minBytes+bytes)
}

// allowsPartOf reports whether a partition can give up an average segment of a folded entry. A full
// partition is always a little above its floor, so an exact answer would cost every plan a page.
func (f partitionFloor) allowsPartOf(partition int32, s *Segment) bool {
	return s.Folded.Segments > 0 && f.allows(partition, s.Bytes/uint64(s.Folded.Segments))
}

func (f partitionFloor) subtract(partition int32, bytes uint64) {
	if f.minBytes > 0 {
		f.remaining[partition] -= min(bytes, f.remaining[partition])
	}
}
