package kafka

import (
	"slices"
	"testing"

	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

// leveled is noQuorum at a feature level.
type leveled struct {
	noQuorum
	level storage.Level
}

func (l leveled) CachedState() *root.State { return &root.State{Level: l.level} }

func TestConsumerProtocolIsAdvertisedFromItsLevel(t *testing.T) {
	heartbeat, describe := kmsg.ConsumerGroupHeartbeat, kmsg.ConsumerGroupDescribe
	for _, c := range []struct {
		level  storage.Level
		client string
		want   []kmsg.Key
	}{
		{storage.LevelConsumerProtocol - 1, "kgo", nil},
		{storage.LevelConsumerProtocol - 1, "librdkafka", []kmsg.Key{heartbeat}},
		{storage.LevelConsumerProtocol, "kgo", []kmsg.Key{heartbeat, describe}},
	} {
		s := newServer()
		s.deps.ControlPlane, s.apis[heartbeat], s.apis[describe] = leveled{level: c.level}, &API{Max: 1}, &API{Max: 1}
		req, res := &kmsg.ApiVersionsRequest{Version: 3, ClientSoftwareName: c.client}, new(kmsg.ApiVersionsResponse)
		err := s.listVersions(t.Context(), &Call{conn: &conn{server: s}}, req, res)
		if err != nil {
			t.Fatal(err)
		}
		var got []kmsg.Key
		for _, api := range res.ApiKeys {
			if key := kmsg.Key(api.ApiKey); key == heartbeat || key == describe {
				got = append(got, key)
			}
		}
		if !slices.Equal(got, c.want) {
			t.Errorf("%+v: got %v", c, got)
		}
	}
}
