package kafka

import (
	"bytes"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"
)

// exchange returns the response to a request, on a connection that must stay open.
func exchange(t *testing.T, s *Server, req kmsg.Request, version int16) kmsg.Response {
	t.Helper()
	socket := &script{in: bytes.NewReader(format(req, version))}
	if err := s.newConn(socket, "").serveRequest(t.Context()); err != nil {
		t.Fatalf("%s, version %d: %v", kmsg.NameForKey(req.Key()), version, err)
	}
	res, body := req.ResponseKind(), socket.out[8:]
	if res.IsFlexible() {
		body = body[1:]
	}
	if err := res.ReadFrom(body); err != nil {
		t.Fatal(err)
	}
	return res
}

func TestEveryOtherCallIsRefusedOnAnOpenConnection(t *testing.T) {
	s, code := newServer(), ""
	s.deps.Observe = func(_, outcome string, _ time.Duration) { code = outcome }
	for key := range kmsg.Key(kmsg.MaxKey + 1) {
		// The first needs a handshake, and the header of the second has no client ID.
		if key.Request() == nil || key == kmsg.SASLAuthenticate || key == kmsg.ControlledShutdown {
			continue
		}
		for version := range key.Request().MaxVersion() + 1 {
			if api := s.apis[key]; api == nil || version < api.Min || version > api.Max {
				exchange(t, s, key.Request(), version)
				if code != "UNSUPPORTED_VERSION" {
					t.Errorf("%s, version %d: %s", key.Name(), version, code)
				}
			}
		}
	}
	acls := exchange(t, s, &kmsg.CreateACLsRequest{Creations: make([]kmsg.CreateACLsRequestCreation, 2)}, 3)
	if all := acls.(*kmsg.CreateACLsResponse).Results; len(all) != 2 || all[1].ErrorCode != 35 {
		t.Errorf("CreateACLs: %+v", all)
	}
	elected := exchange(t, s, &kmsg.ElectLeadersRequest{
		Topics: []kmsg.ElectLeadersRequestTopic{{Topic: "t", Partitions: []int32{7}}},
	}, 0).(*kmsg.ElectLeadersResponse).Topics[0]
	if p := elected.Partitions[0]; elected.Topic != "t" || p.Partition != 7 || p.ErrorCode != 35 {
		t.Errorf("ElectLeaders: %+v", elected)
	}
	beat := exchange(t, s, &kmsg.ShareGroupHeartbeatRequest{}, 1).(*kmsg.ShareGroupHeartbeatResponse)
	if !strings.Contains(*beat.ErrorMessage, "ShareGroupHeartbeat") {
		t.Errorf("a share group: %s", *beat.ErrorMessage)
	}
}
