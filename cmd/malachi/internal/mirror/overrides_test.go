package mirror

import (
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"path"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/kafka/source"
	"github.com/malachilog/malachi/storage"
)

// fakeMirror is a transport that describes and updates one topic. It refuses compression.type.
type fakeMirror struct {
	topic *v1.Topic
	// raced are overrides that an operator sets just before the first update arrives.
	raced map[string]string
}

func (f *fakeMirror) change(overrides map[string]string) {
	if len(overrides) > 0 {
		maps.Copy(f.topic.GetOverrides(), overrides)
		f.topic.MetaVersion++
	}
}

func (f *fakeMirror) RoundTrip(r *http.Request) (*http.Response, error) {
	w := httptest.NewRecorder()
	refuse := func(status int, code string) (*http.Response, error) {
		w.Header().Set("Content-Type", "application/json")
		w.WriteHeader(status)
		_, err := w.WriteString(`{"code":"` + code + `"}`)
		return w.Result(), err
	}
	var res proto.Message = &v1.DescribeTopicResponse{Topic: f.topic}
	if path.Base(r.URL.Path) == "WhoAmI" {
		res = &v1.WhoAmIResponse{Level: uint32(storage.FloorLevel)}
	}
	if path.Base(r.URL.Path) == "UpdateTopic" {
		req := &v1.UpdateTopicRequest{}
		body, err := io.ReadAll(r.Body)
		if err == nil {
			err = proto.Unmarshal(body, req)
		}
		f.change(f.raced)
		f.raced = nil
		isStale := req.GetExpectMetaVersion() != 0 && req.GetExpectMetaVersion() != f.topic.GetMetaVersion()
		switch {
		case err != nil:
			return nil, err
		case isStale:
			return refuse(http.StatusConflict, "aborted")
		case req.GetOverrides()["compression.type"] != "":
			return refuse(http.StatusBadRequest, "invalid_argument")
		}
		f.change(req.GetOverrides())
		res = &v1.UpdateTopicResponse{}
	}
	body, err := proto.Marshal(res)
	w.Header().Set("Content-Type", "application/proto")
	_, _ = w.Write(body) // a recorder does not fail
	return w.Result(), err
}

func TestWideningSurvivesAnOperatorsChangeAndARefusedSetting(t *testing.T) {
	inv.Covers(t, "INV-B35")
	const before = "cleanup.policy=compact,delete retention.bytes=-1 retention.ms=1"
	f := &fakeMirror{
		topic: &v1.Topic{MetaVersion: 1, Overrides: parseSettings(before)}, raced: parseSettings("retention.ms=3"),
	}
	here, err := client.New(client.Config{Servers: []string{"127.0.0.1:1"}, HTTPClient: &http.Client{Transport: f}})
	if err != nil {
		t.Fatal(err)
	}
	s := &session.Session{Client: here}
	defer s.Quit()
	r := &runner{clusters: &clusters{here: s, log: &notices{w: t.Output(), last: map[string]string{}}}}
	r.followSettings(t.Context(), &topic{name: "t"},
		source.Configs{Values: parseSettings("cleanup.policy=delete retention.ms=2 compression.type=zstd")})
	const want = "cleanup.policy=delete retention.bytes=-1 retention.ms=3"
	if got := formatSettings(f.topic.GetOverrides()); got != want {
		t.Errorf("the mirror has %s, want %s", got, want)
	}
}
