package ops

import (
	"errors"
	"fmt"
	"strings"

	"github.com/malachilog/malachi/storage"
)

// Ready is nil while the broker serves, and else says what it waits for. With storage.ErrDiskFull it reads only, which /readyz takes as ready. Safe for concurrent use, and before Run.
func (s *Server) Ready() error {
	if err := s.deps.Starting(); err != nil {
		return err
	}
	if s.broker.Health.DiskHung() { // before anything touches the disk
		return errors.New("a disk of this broker does not complete writes")
	}
	if reason := s.broker.Health.Reason(s.broker.ID); reason != "" {
		return errors.New("this broker is degraded: " + reason)
	}
	st := s.broker.ControlPlane.Status()
	switch {
	case !s.broker.Running():
		return errors.New("starting or draining")
	case st.Err != nil:
		return fmt.Errorf("control plane: %w", st.Err)
	case s.broker.GossipFault() != "" && s.broker.Presence.Blind():
		return errors.New(s.broker.GossipFault())
	case !st.Ready:
		return errors.New("no metadata group has a leader that this broker can reach")
	case s.broker.Store.Failed() != nil:
		return errors.New("storage has failed")
	case !s.broker.Settled():
		return errors.New("replicas of the last start are being verified")
	case s.checkDiskFull():
		free, _ := s.broker.DiskSpace()
		return fmt.Errorf("%w: %d bytes are free, which is too little above the reserve: nothing new is taken here, reads go on", storage.ErrDiskFull, free)
	case s.broker.RaftFull():
		return fmt.Errorf("%w: no room is left for the Raft log in %s: free some; no topic can be made, and no new segment is headed here", storage.ErrDiskFull, s.broker.RaftDir)
	}
	return nil
}

// ReadyForReads is Ready for who sends readers here: with a full disk there is as much to read as before, and who writes is told.
func (s *Server) ReadyForReads() error {
	err := s.Ready()
	if errors.Is(err, storage.ErrDiskFull) {
		return nil
	}
	return err
}

// describeWarnings are what a person should look at though the broker serves.
func (s *Server) describeWarnings() string {
	out := s.broker.GossipFault()
	if err := s.Ready(); errors.Is(err, storage.ErrDiskFull) {
		out = strings.TrimPrefix(out+"\n"+err.Error(), "\n")
	}
	if st := s.broker.ControlPlane.Status(); st.Leaderless > 0 {
		out = strings.TrimPrefix(fmt.Sprintf("%s\n%d of %d metadata groups have no leader that this broker can reach: their topics can't be used here, see `malachi cluster status`", out, st.Leaderless, len(st.Vnodes)), "\n")
	}
	return out
}

func (s *Server) checkStartup() error {
	if err := s.deps.Starting(); err != nil {
		return err
	}
	if s.broker.ControlPlane.Status().Boot == 0 {
		return errors.New("not registered with the cluster yet")
	}
	return nil
}

// checkDiskFull looks now: who asks has just met it, perhaps.
func (s *Server) checkDiskFull() bool {
	s.broker.Store.CheckSpace()
	return s.broker.Store.DiskFull()
}
