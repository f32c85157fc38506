package decommission

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/malachilog/malachi/services/cluster/decommission/scalein"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

// scalePatience is how long failing steps delay a stop. It outlasts an election, or a restart of
// the Kubernetes API server.
const scalePatience = 30 * time.Second

// ScaleDeps are the collaborators of a ScaleIn.
type ScaleDeps struct {
	Self             storage.BrokerID
	StatefulSet, Pod string
	// ReadReplicas returns the count that the StatefulSet wants, or 0 if it does not exist. An
	// error is worth a retry if it wraps storage.ErrUnavailable.
	ReadReplicas func(context.Context) (int, error)
	ReadState    func(context.Context) (*root.State, error)
	SetState     func(context.Context, storage.BrokerID, root.BrokerState) error
	// Began and SetBegan keep scalein.Scale.Began durably.
	Began    func() bool
	SetBegan func(bool) error
	Logger   *slog.Logger
}

// ScaleIn runs package scalein for this broker. The other brokers complete the decommission, even
// if this one is killed meanwhile. Only one goroutine may use a ScaleIn.
type ScaleIn struct {
	deps         ScaleDeps
	failingSince time.Time // zero if the last step succeeded
	warned       string
}

// NewScaleIn returns the service. It does no I/O.
func NewScaleIn(deps ScaleDeps) *ScaleIn { return &ScaleIn{deps: deps} }

// Resume takes one step for a broker that has returned during its scale-in, and reports whether
// another step is needed.
func (s *ScaleIn) Resume(ctx context.Context) (again bool) {
	if !s.deps.Began() {
		return false
	}
	if _, err := s.step(ctx, false); err != nil {
		s.warn(ctx, "failed to check whether this broker's scale-in still applies; will retry", err.Error())
	}
	return s.deps.Began()
}

// Hold takes one step for a broker that was asked to stop. It returns why the broker must keep
// serving, or "".
func (s *ScaleIn) Hold(ctx context.Context) string {
	action, err := s.step(ctx, true)
	if err == nil {
		s.failingSince = time.Time{}
		if action == scalein.Begin || action == scalein.Await {
			return "its StatefulSet was scaled down, and it is being decommissioned"
		}
		return ""
	}
	if s.failingSince.IsZero() {
		s.failingSince = time.Now()
	}
	if !errors.Is(err, errNoAccess) && time.Since(s.failingSince) < scalePatience {
		return "checking whether its StatefulSet was scaled down"
	}
	s.warn(ctx, "failed to check for a scale-in; if this pod does not return, decommission its broker", err.Error())
	return ""
}

// errNoAccess marks a failure that a retry does not cure. It is normal while a release is
// uninstalled, because that deletes the pod's service account.
var errNoAccess = errors.New("the scale of the StatefulSet cannot be read")

func (s *ScaleIn) step(ctx context.Context, stopping bool) (scalein.Action, error) {
	replicas, scaleErr := s.readReplicas(ctx)
	scale := scalein.Scale{
		StatefulSet: s.deps.StatefulSet, Pod: s.deps.Pod, Replicas: replicas, Known: scaleErr == nil,
		Stopping: stopping, Began: s.deps.Began(),
	}
	if !scale.Matters() {
		_, obstacle := scalein.Decide(scale, scalein.Cluster{})
		s.warnOfObstacle(ctx, obstacle)
		return scalein.None, scaleErr
	}
	ctx, cancel := context.WithTimeout(ctx, readTimeout)
	defer cancel()
	st, err := s.deps.ReadState(ctx)
	if err != nil {
		return scalein.None, err
	}
	action, obstacle := scalein.Decide(scale, describeCluster(st, s.deps.Self))
	s.warnOfObstacle(ctx, obstacle)
	switch action {
	case scalein.Begin:
		return action, s.begin(ctx, replicas)
	case scalein.Cancel:
		return action, errors.Join(s.cancel(ctx, st), scaleErr)
	}
	return action, nil
}

func (s *ScaleIn) readReplicas(ctx context.Context) (int, error) {
	ctx, cancel := context.WithTimeout(ctx, readTimeout)
	defer cancel()
	replicas, err := s.deps.ReadReplicas(ctx)
	if err != nil && !errors.Is(err, storage.ErrUnavailable) {
		return 0, fmt.Errorf("%w: %w", errNoAccess, err)
	}
	return replicas, err
}

func (s *ScaleIn) begin(ctx context.Context, replicas int) error {
	// The note comes first. After a crash, a decommission without it would pass for an operator's,
	// and would continue although the pod has returned.
	if err := s.deps.SetBegan(true); err != nil {
		return err
	}
	if err := s.deps.SetState(ctx, s.deps.Self, root.BrokerDecommissioning); err != nil {
		return err
	}
	s.deps.Logger.InfoContext(ctx, "decommissioning this broker, because its StatefulSet was scaled down",
		"replicas", replicas)
	return nil
}

func (s *ScaleIn) cancel(ctx context.Context, st *root.State) error {
	if self, _ := st.Broker(s.deps.Self); self.State == root.BrokerDecommissioning {
		if err := s.deps.SetState(ctx, s.deps.Self, root.BrokerActive); err != nil {
			return err
		}
		s.deps.Logger.InfoContext(ctx, "cancelled the decommission of this broker, because the scale has changed")
	}
	return s.deps.SetBegan(false)
}

func (s *ScaleIn) warnOfObstacle(ctx context.Context, obstacle string) {
	if obstacle != "" {
		s.warn(ctx, "this pod is removed, but its broker remains a member of the cluster", obstacle)
	}
}

// warn logs each reason once in a row, because steps repeat quickly.
func (s *ScaleIn) warn(ctx context.Context, message, reason string) {
	if reason != s.warned && ctx.Err() == nil {
		s.deps.Logger.WarnContext(ctx, message, "reason", reason)
	}
	s.warned = reason
}

func describeCluster(st *root.State, self storage.BrokerID) scalein.Cluster {
	c := scalein.Cluster{Self: self}
	for _, p := range st.Policies {
		c.ReplicationFactor = max(c.ReplicationFactor, p.ReplicationFactor)
	}
	for _, b := range st.Brokers {
		c.Members = append(c.Members, scalein.Member{
			ID: b.ID, Slot: b.Slot(), Active: b.State == root.BrokerActive && b.Boot > 0,
			Decommissioning: b.State == root.BrokerDecommissioning,
		})
	}
	return c
}
