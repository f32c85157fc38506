package ops

import (
	"errors"
	"fmt"
	"strings"

	"github.com/malachilog/malachi/storage"
)

// Ready returns nil while the broker serves requests, and otherwise the reason. With
// storage.ErrDiskFull it still serves reads.
func (s *Server) Ready() error {
	if err := s.deps.Starting(); err != nil {
		return err
	}
	broker := s.deps.Broker()
	if broker.Health.DiskHung() { // before anything touches the disk
		return errors.New("a disk of this broker does not complete writes")
	}
	if reason := broker.Health.Reason(broker.ID); reason != "" {
		return errors.New("this broker is degraded: " + reason)
	}
	st := broker.ControlPlane.Status()
	switch {
	case !broker.Running():
		return errors.New("starting or draining")
	case st.Err != nil:
		return fmt.Errorf("control plane: %w", st.Err)
	case broker.GossipFault() != "" && broker.Presence.Blind():
		return errors.New(broker.GossipFault())
	case st.HasLostHistory:
		return errors.New("another broker went back in time, and the cluster has lost metadata that this broker has; " +
			"saving it and rejoining: keep this data directory")
	case !st.Ready:
		return errors.New("no metadata group has a leader that this broker can reach")
	case broker.Store.Failed() != nil:
		return errors.New("storage has failed")
	case !broker.Settled():
		return errors.New("verifying replicas after the restart")
	case s.checkDiskFull():
		free, _ := broker.DiskSpace()
		return fmt.Errorf("%w: only %d bytes are free, too close to the reserve: writes are rejected, reads continue",
			storage.ErrDiskFull, free)
	case broker.RaftFull():
		return fmt.Errorf("%w: no space for the Raft log in %s: this broker cannot create topics or become a primary "+
			"until space is freed", storage.ErrDiskFull, broker.RaftDir)
	}
	return nil
}

// ReadyForReads is like Ready, but accepts a full disk: reads still work, and producers get an
// error. It backs /readyz, which paces rollouts, so it also fails until this broker has replaced
// the previous broker of its slot (INV-Z2). Ready does not wait for that, because a service manager
// would kill a broker that takes long to start.
func (s *Server) ReadyForReads() error {
	if err := s.Ready(); err != nil && !errors.Is(err, storage.ErrDiskFull) {
		return err
	}
	if why := s.deps.Broker().Slot.Waits(); why != "" {
		return errors.New(why)
	}
	return nil
}

// describeWarnings returns the problems of a ready broker, one per line.
func (s *Server) describeWarnings() string {
	broker := s.deps.Broker()
	out := strings.Trim(broker.GossipFault()+"\n"+broker.Slot.Warning(), "\n")
	if err := s.Ready(); errors.Is(err, storage.ErrDiskFull) {
		out = strings.TrimPrefix(out+"\n"+err.Error(), "\n")
	}
	if st := broker.ControlPlane.Status(); st.Leaderless > 0 {
		out = strings.TrimPrefix(fmt.Sprintf("%s\n%d of %d metadata groups have no leader that this broker can "+
			"reach: their topics are unavailable here; see `malachi cluster status`", out, st.Leaderless,
			len(st.Vnodes)), "\n")
	}
	return out
}

func (s *Server) checkStartup() error {
	if err := s.deps.Starting(); err != nil {
		return err
	}
	if s.deps.Broker().ControlPlane.Status().Boot == 0 {
		return errors.New("not registered with the cluster yet")
	}
	return nil
}

// checkDiskFull measures the free space now, and reports whether the data disk is full.
func (s *Server) checkDiskFull() bool {
	store := s.deps.Broker().Store
	store.CheckSpace()
	return store.DiskFull()
}
