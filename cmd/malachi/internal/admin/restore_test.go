package admin

import (
	"slices"
	"testing"

	"google.golang.org/protobuf/types/known/timestamppb"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

func TestPlanOmitsADeletedTopicWhoseNameIsInUse(t *testing.T) {
	plan := &v1.PlanRestoreResponse{
		Topics: []*v1.RestorableTopic{
			{Name: "undeleted", Deleted: true, NotRestorable: "deleted"},
			{Name: "undeleted"},
			{Name: "elsewhere", Deleted: true, NotRestorable: "deleted"},
			{Name: "gone", Deleted: true, NotRestorable: "deleted"},
		},
		Omitted: []*v1.OmittedTopic{{Name: "elsewhere"}},
	}
	var names []any
	restoreTable(plan, func(cells ...any) {
		if cells[0] != "" {
			names = append(names, cells[0])
		}
	})
	if want := []any{"TOPIC", "undeleted", "gone", "elsewhere"}; !slices.Equal(names, want) {
		t.Errorf("got the rows %v, want %v", names, want)
	}
}

func TestRewindIsOfferedOnlyIfGroupsCanSkipInput(t *testing.T) {
	type topics = []*v1.RestorableTopic
	for name, c := range map[string]struct {
		topics topics
		want   bool
	}{
		"flushed":          {topics{{Groups: 1}, {}}, false},
		"lost tail":        {topics{{Groups: 1}, {EndsWithGap: true}}, true},
		"lost topic":       {topics{{Groups: 1}, {NotRestorable: "corrupt"}}, true},
		"deleted topic":    {topics{{Groups: 1}, {NotRestorable: "deleted", Deleted: true}}, false},
		"no groups":        {topics{{EndsWithGap: true}}, false},
		"already restored": {topics{{Groups: 1, EndsWithGap: true, AlreadyRestored: true}}, false},
	} {
		plan := &v1.PlanRestoreResponse{Topics: c.topics, CompleteTime: timestamppb.Now()}
		if got := maySkipInput(plan, restoreFlags{}); got != c.want {
			t.Errorf("%s: got %t", name, got)
		}
	}
}

func TestDeletedTopicsOfTheSameAgeNeedAUID(t *testing.T) {
	for _, uid := range []string{"", "a", "b"} {
		plan := &v1.PlanRestoreResponse{
			Topics: []*v1.RestorableTopic{{Uid: "a", Deleted: true}, {Uid: "b", Deleted: true}},
		}
		err := selectDeleted(plan, restoreFlags{topic: "t", uid: uid})
		if (err != nil) != (uid == "") || (err == nil && plan.GetTopics()[0].GetUid() != uid) {
			t.Errorf("--uid %q selects %v: %v", uid, plan, err)
		}
	}
}
