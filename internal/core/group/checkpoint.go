package group

// A mirror gets a group's commits immediately, although the records that the group wrote before
// them may not be copied yet. Its checkpoint has earlier commits, with which all mirrors had caught
// up. A group that resumes there after the loss of the source skips no input (INV-B33).

// storeCheckpoint applies a change of the kind Checkpoint. Each offset is safe by itself, so the
// changes of several copiers can arrive in any order.
func storeCheckpoint(g *Group, c *Change) (*Group, error) {
	switch {
	case g == nil:
		return nil, ErrNoGroup
	case !g.Copied:
		return nil, ErrMoved
	}
	next := *g
	next.Version++
	next.Checkpoint = g.Checkpoint.With(c.Offsets).LimitTo(g.Offsets)
	if err := next.Checkpoint.Check(); err != nil {
		return nil, err
	}
	return &next, nil
}

// LimitTo returns a checkpoint that is nowhere past a group's offsets. A group that was reset in
// the source processes its input again, and that output is not copied yet.
func (all Offsets) LimitTo(offsets Offsets) (limited Offsets) {
	for _, o := range all {
		current := offsets.Find(o.Partition)
		if current.Next < o.Next {
			o = Offset{Partition: o.Partition, Next: current.Next}
		}
		if o.Next >= 0 {
			limited = append(limited, o)
		}
	}
	return limited
}

// Rewind is the way from a group's offsets back to its checkpoint.
type Rewind struct {
	// To has the offsets that change, and Distance is the sum of the changes.
	To       Offsets
	Distance int64
	// LacksCheckpoint means that a partition has no checkpoint, and is past its log start.
	LacksCheckpoint bool
}

// PlanRewind takes the log start of each partition. It moves no offset below that, where a consumer
// could reset itself to the end. A group that has committed in this cluster stays where it is.
// With onlyToCheckpoints, so does a partition without a checkpoint.
func (g *Group) PlanRewind(starts []int64, onlyToCheckpoints bool) (r Rewind) {
	if !g.Copied {
		return r
	}
	for _, current := range g.Offsets {
		if int(current.Partition) >= len(starts) {
			continue
		}
		to := g.Checkpoint.Find(current.Partition)
		to.Next = max(to.Next, starts[current.Partition])
		if to.Next >= current.Next {
			continue
		}
		hasCheckpoint := g.Checkpoint.Has(current.Partition)
		r.LacksCheckpoint = r.LacksCheckpoint || !hasCheckpoint
		if hasCheckpoint || !onlyToCheckpoints {
			r.To = append(r.To, to)
			r.Distance += current.Next - to.Next
		}
	}
	return r
}
