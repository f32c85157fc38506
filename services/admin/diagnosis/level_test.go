package diagnosis

import (
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

func TestSummaryAnnouncesTheRaiseOfTheLevel(t *testing.T) {
	at := timestamppb.New(time.Unix(86400, 0))
	brokers := func(levelOfB int32) []*v1.Broker {
		return []*v1.Broker{{Name: "a", Level: 24}, {Name: "b", Level: levelOfB}}
	}
	for want, status := range map[string]*v1.GetClusterStatusResponse{
		"upgrade of 1 more broker, starting with b": {Level: 23, Brokers: brokers(23)},
		"postponed until 1970-01-02T00:00:00Z":      {Level: 23, Brokers: brokers(23), LevelPostponedUntil: at},
		"rises to 24 at 1970-01-02T00:00:00Z":       {Level: 23, Brokers: brokers(24), NextLevel: 24, LevelRisesAt: at},
	} {
		got := (&assessment{Evidence: Evidence{Status: status}}).describeLevel()
		if !strings.Contains(got, want) || !strings.Contains(got, "second region") {
			t.Errorf("got %q, want %q and the advice on a second region", got, want)
		}
	}
	current := &v1.GetClusterStatusResponse{Level: 24, Brokers: brokers(24)}
	if got := (&assessment{Evidence: Evidence{Status: current}}).describeLevel(); got != "" {
		t.Errorf("at the highest level, got %q, want nothing", got)
	}
}
