package replica

import (
	"context"
	"slices"
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/commitnotes"
)

// The replicas of a segment note its committed end in the background, so no append waits for that.
// A note may lag: if a seal cuts any noted record, the broker saves all records that the seal cuts.
const (
	// A round of notes is followed by a pause of notePause, plus pausePerNote for each segment.
	// That bounds their cost, however many segments receive writes.
	notePause    = 100 * time.Millisecond
	pausePerNote = time.Millisecond
	// noteSyncInterval is how often changed notes are fsynced.
	noteSyncInterval = 10 * time.Second
	// noteTimeout bounds the delivery of one round to a follower.
	noteTimeout     = 2 * time.Second
	notesPerRequest = 4096
)

// markCommitted schedules a note of the primary's committed end. It does not block.
func (p *primary) markCommitted() {
	// Without followers, no other broker can seal the segment.
	if len(p.feeds) > 0 && p.s.deps.Notes != nil && !p.unnoted.Load() {
		p.s.unnoted.add(p)
		tasks.Notify(p.s.notesDue)
	}
}

// noteLoop notes new commits, and writes the notes of primaries and followers, until ctx is done.
func (s *Service) noteLoop(ctx context.Context) {
	defer s.noteCommits() // the owner of the file writes the last round
	var syncDue <-chan time.Time
	for {
		select {
		case <-ctx.Done():
			return
		case <-syncDue:
			syncDue = nil
			s.deps.Notes.Prune(s.deps.Store.IsLive)
			if err := s.deps.Notes.Sync(); err != nil {
				s.deps.Logger.WarnContext(ctx, "failed to note the committed ends of open segments", "error", err)
			}
		case <-s.notesDue:
			count := s.noteCommits()
			_ = s.deps.Notes.Write() // Sync repeats it, and reports the error
			if syncDue == nil {
				syncDue = time.After(noteSyncInterval)
			}
			_ = pause.For(ctx, notePause+time.Duration(count)*pausePerNote)
		}
	}
}

// noteCommits notes the ends that have advanced, starts to send them to the followers, and returns
// their number.
func (s *Service) noteCommits() int {
	primaries := s.unnoted.takeAll()
	byFollower := map[storage.BrokerID][]*intrav1.CommitNote{}
	for _, p := range primaries {
		note := commitnotes.Note{Key: commitnotes.Key{ID: p.id, Created: p.created}}
		withLock(&p.mu, func() { note.End, note.Holders = p.machine.Committed(), p.machine.ListHolders() })
		s.deps.Notes.Add(note)
		message := &intrav1.CommitNote{
			Segment:    rpc.SegmentKey(p.id),
			CreateTime: int64(p.created),
			End:        uint64(note.End),
		}
		for _, holder := range note.Holders {
			message.Holders = append(message.Holders, uint64(holder))
		}
		for _, f := range p.feeds {
			if follower := f.to.link.To; !f.to.offline.Load() || slices.Contains(note.Holders, follower) {
				byFollower[follower] = append(byFollower[follower], message)
			}
		}
	}
	for follower, notes := range byFollower {
		s.work.Start(func(ctx context.Context) { s.sendNotes(ctx, follower, notes) })
	}
	return len(primaries)
}

// sendNotes makes one attempt. After a failure, the follower learns of these commits with the next.
func (s *Service) sendNotes(ctx context.Context, to storage.BrokerID, notes []*intrav1.CommitNote) {
	ctx, cancel := context.WithTimeout(ctx, noteTimeout)
	defer cancel()
	remote, err := wire.NewRemote(s.deps.Peers, to)
	for some := range slices.Chunk(notes, notesPerRequest) {
		if err == nil {
			err = remote.NoteCommitted(ctx, some)
		}
	}
	if err != nil {
		s.deps.Logger.DebugContext(ctx, "failed to send committed ends", "broker", to.String(), "error", err)
	}
}

// NoteCommitted notes the committed ends that a primary reports. It does no I/O.
func (v *Server) NoteCommitted(
	_ context.Context, req *intrav1.NoteCommittedRequest,
) (*intrav1.NoteCommittedResponse, error) {
	if v.s.deps.Notes == nil {
		return &intrav1.NoteCommittedResponse{}, nil
	}
	defer tasks.Notify(v.s.notesDue)
	for _, message := range req.GetNotes() {
		id, err := rpc.ParseSegmentKey(message.GetSegment())
		if err != nil {
			return nil, err
		}
		key := commitnotes.Key{ID: id, Created: storage.Time(message.GetCreateTime())}
		note := commitnotes.Note{Key: key, End: storage.End(message.GetEnd())}
		for _, holder := range message.GetHolders() {
			note.Holders = append(note.Holders, storage.BrokerID(holder))
		}
		v.s.deps.Notes.Add(note)
	}
	return &intrav1.NoteCommittedResponse{}, nil
}
