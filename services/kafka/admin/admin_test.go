package admin

import (
	"maps"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/kafka"
	"github.com/malachilog/malachi/storage"
)

type cache struct {
	ControlPlane
	topics map[string]*metadata.Topic
}

func (c cache) CachedTopic(name string) (*metadata.Topic, bool) {
	t, ok := c.topics[name]
	return t, ok
}

func TestSlowAdmissionBindsOnlyTopicsThatAreOlderThanTheRequest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ago := func(d time.Duration) storage.Time { return storage.Time(time.Now().Add(-d).UnixNano()) }
		topics := map[string]*metadata.Topic{
			"old":      {Name: "old", CreateTime: ago(time.Hour)},
			"new":      {Name: "new", CreateTime: ago(time.Second)},
			"skewed":   {Name: "skewed", CreateTime: ago(time.Minute)},
			"restored": {Name: "restored", CreateTime: ago(time.Hour), RestoreTime: ago(time.Second)},
		}
		s, all := service{Deps: Deps{ControlPlane: cache{topics: topics}}}, slices.Sorted(maps.Keys(topics))
		for admission, want := range map[time.Duration][]string{time.Millisecond: all, 40 * time.Second: {"old"}} {
			call := &kafka.Call{Began: time.Now().Add(-admission)}
			arrived := noteArrival(s, call, all, func(name string) string { return name })
			if got := slices.Sorted(maps.Keys(arrived.uids)); !slices.Equal(got, want) {
				t.Errorf("after an admission of %v: got %v, want %v", admission, got, want)
			}
		}
	})
}
