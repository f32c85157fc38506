package users

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/storage"
)

// sealingInterval is how often the sealing keys are compared with the admin keys, and sealingRetry
// the delay after a failure.
const sealingInterval, sealingRetry = time.Minute, 2 * time.Second

// RunSealing keeps the cluster's sealing keys in line with the brokers' admin keys, until ctx is
// done. A key is stored after its first call, because the configuration has only its hash.
func (s *Service) RunSealing(ctx context.Context) {
	for wait := sealingInterval; ; {
		select {
		case <-ctx.Done():
			return
		case <-s.deps.Gate.LearnedAdminKey():
		case <-time.After(wait):
		}
		wait = sealingInterval
		// A failure needs no log line, because the status says when no key seals the backup.
		if err := errors.Join(s.StoreSealingKeys(ctx), s.dropUnlistedKeys(ctx)); err != nil {
			wait = sealingRetry
		}
	}
}

// StoreSealingKeys stores the keys of the admin keys that have made a call at this broker, as far
// as there is room. Errors: storage.ErrUnavailable, storage.ErrOutcomeUnknown.
func (s *Service) StoreSealingKeys(ctx context.Context) error {
	st := s.deps.ControlPlane.CachedState()
	for _, k := range s.deps.Gate.ListSealingKeys(st.Cluster) {
		if slices.Contains(st.SealingKeys, k) {
			continue
		}
		if err := s.deps.ControlPlane.SetSealingKey(ctx, k); err != nil && !errors.Is(err, storage.ErrTooLarge) {
			return fmt.Errorf("store the sealing key of admin key %s: %w", k.Admin.ID(), err)
		}
	}
	return nil
}

// dropUnlistedKeys drops the sealing keys whose admin keys no broker lists. A broker that does not
// respond may list any of them.
func (s *Service) dropUnlistedKeys(ctx context.Context) error {
	unlisted := slices.DeleteFunc(slices.Clone(s.deps.ControlPlane.CachedState().SealingKeys),
		func(k access.SealingKey) bool { return slices.Contains(s.cfg.AdminKeys, k.Admin) })
	if len(unlisted) == 0 {
		return nil
	}
	var listed sync.Map // the keys are IDs
	failed := s.askBrokers(ctx,
		func(ctx context.Context, _ storage.BrokerID, b intrav1connect.AccessPeerServiceHandler) error {
			report, err := b.GetAccessUsage(ctx, &intrav1.GetAccessUsageRequest{})
			for _, id := range report.GetAdminKeys() {
				listed.Store(id, nil)
			}
			return err
		})
	for _, k := range unlisted {
		if _, isListed := listed.Load(k.Admin.ID()); isListed || len(failed) > 0 {
			continue
		}
		if err := s.deps.ControlPlane.SetSealingKey(ctx, access.SealingKey{Admin: k.Admin}); err != nil {
			return fmt.Errorf("drop the sealing key of admin key %s: %w", k.Admin.ID(), err)
		}
	}
	return nil
}
