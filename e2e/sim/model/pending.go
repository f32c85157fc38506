package model

import "slices"

// Stage returns a record that no reader may see until it is passed to Send.
func (t *Topic) Stage(key, value string, route Route) *Record {
	r := t.Write(key, value, route)
	t.Refuse(r)
	return r
}

// Send adds a staged record whose write or commit is in progress. Readers may or may not see it
// until Acknowledge, but it stays once a consumer has. Nobody else may write its key meanwhile.
func (t *Topic) Send(r *Record) {
	r.written, r.pending = t.cluster.now(), true
	t.records = append(t.records, r)
}

// Acknowledge requires that the readers that start from now on see the record.
func (r *Record) Acknowledge() { r.pending = false }

// isPending reports whether a write of a key is in progress.
func (t *Topic) isPending(key string) bool {
	return slices.ContainsFunc(t.records, func(r *Record) bool { return r.pending && r.Key == key })
}

// Mark returns a value for Read.Through that stands for all records so far.
func (c *Cluster) Mark() int { return c.written }

// WatchGone returns a check that a reader that starts now gets no record that is gone already.
func (t *Topic) WatchGone() (check func(Read) error) {
	wasGone := map[int]bool{}
	for _, r := range t.records {
		wasGone[r.ID] = r.fate == gone
	}
	return func(read Read) error {
		for _, s := range read.Records {
			if wasGone[s.ID] {
				return Violate("returned", "the %s of %s returns record %d, which was gone", read.Reader, t.Name, s.ID)
			}
		}
		return nil
	}
}
