package admin

import (
	"slices"
	"testing"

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
