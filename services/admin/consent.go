package admin

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"strings"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/consent"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

// The functions of this file refuse a change that would lose or reorder more than its caller has
// previewed or accepted (INV-U1). They run before the change.

// digestReductions identifies what a preview shows. The reductions must be sorted by name.
// incomplete means that topics can be missing.
func digestReductions(all []root.Reduction, incomplete bool) string {
	h := sha256.New()
	fmt.Fprintln(h, incomplete)
	for _, r := range all {
		fmt.Fprintf(h, "%s %#v %#v\n", r.Topic.UID, r.Before, r.After) // the usual text rounds the limits
	}
	return hex.EncodeToString(h.Sum(nil)[:16])
}

// checkPreviewed refuses reductions that differ from those of a preview's digest. Without a digest,
// the caller has not relied on a preview.
func checkPreviewed(previewed string, all []root.Reduction, incomplete bool) error {
	deletesNothing := len(all) == 0 && !incomplete // also in the retry of a change that was made
	if previewed == "" || deletesNothing || previewed == digestReductions(all, incomplete) {
		return nil
	}
	return fmt.Errorf("topics or policies have changed since the preview, so the change would delete other records "+
		"than it showed: preview the change again: %w", storage.ErrConflict)
}

// checkKeysStay refuses an update that moves keys or changes offsets, unless the request accepts
// that.
func (s *Service) checkKeysStay(ctx context.Context, req *v1.UpdateTopicRequest, named *partition.Partitioner) error {
	if req.KafkaPartitions == nil && named == nil {
		return nil
	}
	t, err := s.readTopicWithUID(ctx, req.GetName(), req.GetUid())
	if err != nil {
		return err
	}
	// The policy only chooses the words of the risk, so the cache is enough.
	risks, err := s.listPartitionRisks(ctx, s.deps.ControlPlane.CachedState(), t, req, named)
	if err != nil {
		return err
	}
	return checkAccepted(req.GetAccept(), risks)
}

// checkAccepted refuses the risks whose words a request does not have.
func checkAccepted(accept []string, risks []*v1.Risk) error {
	var needs []consent.Need
	for _, risk := range risks {
		if risk.GetAccept() != "" {
			needs = append(needs, consent.Need{Word: risk.GetAccept(), Loss: risk.GetText()})
		}
	}
	return consent.Check(accept, needs...)
}

// riskOfMovedKeys describes what happens if a topic with records gets a number of partitions, or
// another partitioner.
func riskOfMovedKeys(t *metadata.Topic, partitions int, isCompacted bool) *v1.Risk {
	kind, effect := v1.Risk_MOVES_KEYS, "a consumer could read a key's later records first"
	if isCompacted {
		kind, effect = v1.Risk_MOVES_COMPACTED_KEYS, "a consumer could end with a key's old value, or without the key"
	}
	remedy := fmt.Sprintf("create a topic with %d partitions and its producers' partitioner, and fill it with "+
		"`malachi copy`", partitions)
	if t.Partitions.Count == 0 {
		remedy = "convert it to one partition, or " + remedy
	}
	risk := newRisk(kind, true, "the records of topic %s would stay in their partitions while their keys move, so %s. "+
		"To keep the order, %s", t.Name, effect, remedy)
	risk.Accept = consent.MovedKeys
	return risk
}

// checkDeletion refuses to delete a topic at a risk that the request does not accept.
func (s *Service) checkDeletion(ctx context.Context, t *metadata.Topic, accept []string) error {
	risks, err := s.listDeletionRisks(ctx, t)
	if err != nil {
		return err
	}
	return checkAccepted(accept, risks)
}

// listDeletionRisks returns a risk if a table still needs a topic's erase markers, which would be
// deleted with the topic.
func (s *Service) listDeletionRisks(ctx context.Context, t *metadata.Topic) ([]*v1.Risk, error) {
	groups, err := s.deps.Compactor.ListTablesBeforeMarkers(ctx, t)
	if err != nil || len(groups) == 0 {
		return nil, err
	}
	const maxNamed = 3
	if n := len(groups); n > maxNamed {
		groups = append(groups[:maxNamed], fmt.Sprintf("%d more", n-maxNamed))
	}
	risk := newRisk(v1.Risk_DROPS_ERASURES, true, "an Iceberg table has not applied all erasures of topic %s, and "+
		"would keep the erased rows. First run `malachi-iceberg sync` without --follow, or delete the consumer group "+
		"of a table that is gone (%s)", t.Name, strings.Join(groups, ", "))
	risk.Accept = consent.UnreadErasures
	return []*v1.Risk{risk}, nil
}
