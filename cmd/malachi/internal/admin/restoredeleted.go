package admin

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// namesDeletedTopic reports whether --topic and --uid select only deleted topics.
func namesDeletedTopic(plan *v1.PlanRestoreResponse, f restoreFlags) bool {
	isLive := func(t *v1.RestorableTopic) bool { return !t.GetDeleted() }
	isLiveElsewhere := f.uid == "" && len(plan.GetOmitted()) > 0
	return f.topic != "" && !isLiveElsewhere && !slices.ContainsFunc(plan.GetTopics(), isLive)
}

// planDeleted returns the plan of the deleted topic that the flags select.
func planDeleted(
	ctx context.Context, s *session.Session, f restoreFlags, std terminal.Streams,
) (*v1.PlanRestoreResponse, error) {
	f.withDeleted = true
	plan, err := planRestore(ctx, s, f, nil, std)
	if err != nil {
		return nil, err
	}
	plan.Omitted = nil // they only have the same name
	return plan, selectDeleted(plan, f)
}

// selectDeleted leaves the topic with --uid in a plan, or else the newest deleted topic.
func selectDeleted(plan *v1.PlanRestoreResponse, f restoreFlags) error {
	all := slices.DeleteFunc(plan.Topics, func(t *v1.RestorableTopic) bool {
		return !t.GetDeleted() || (f.uid != "" && t.GetUid() != f.uid)
	})
	if len(all) == 0 {
		return explainMissingTopic(plan, f)
	}
	created := func(t *v1.RestorableTopic) time.Time { return t.GetCreateTime().AsTime() }
	chosen := slices.MaxFunc(all, func(a, b *v1.RestorableTopic) int { return created(a).Compare(created(b)) })
	// An undeleted or restored topic keeps the creation time of its source.
	var uids []string
	for _, t := range all {
		if created(t).Equal(created(chosen)) && t.GetNotRestorable() == "" {
			chosen = t
			uids = append(uids, t.GetUid())
		}
	}
	if len(uids) > 1 {
		return exit.Usage("several deleted topics are named %s: select one of %s with --uid",
			f.topic, strings.Join(uids, ", "))
	}
	for _, t := range all {
		if t != chosen {
			plan.Notices = append(plan.Notices, fmt.Sprintf("another deleted topic, created at %s, had this name: "+
				"select it with --uid %s", formatBackupTime(t.GetCreateTime()), t.GetUid()))
		}
	}
	plan.Topics = []*v1.RestorableTopic{chosen}
	return nil
}
