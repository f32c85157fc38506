package access

import (
	"bufio"
	"context"
	"fmt"
	"maps"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/descriptorpb"
	"google.golang.org/protobuf/types/dynamicpb"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// allowed lists who may make each call about the topic shop.none and its group g, apart from
// admins.
// It is written independently of the broker's rules. Every RPC must be in it.
var allowed = map[string]string{
	"Produce ProduceMany": "write",
	"ProduceIf":           "", // it needs both write and read
	"Fetch Subscribe Follow ReadLast ResolveKey": "read consume other-group token",
	"GetCursor":                                      "read consume other-group manage token",
	"GetRoutes DescribeTopic GetTopicStats":          "write read consume other-group manage view operate token",
	"Poll Join Heartbeat Commit Leave GetAssignment": "consume",
	"Reconcile ResetGroup DeleteGroup":               "consume manage",
	"DescribeGroup":                                  "consume manage view operate",
	"ListGroups":                                     "consume other-group manage view operate",
	"ListSegments PreviewPolicy GetStorageMap":       "manage view operate",
	"CreateTopic UpdateTopic DeleteTopic TrimTopic":  "manage",
	"CompactTopic EraseKey":                          "manage",
	"CreateMirror AddMirrorPartitions PromoteMirror": "manage",
	"CopyGroups ReportMirror":                        "manage",
	"CheckMirror RewindMirrorGroups":                 "manage",
	"CopyBatches AppendLateBatch":                    "", // they need both write and manage
	"ListMirrors":                                    "write read consume other-group manage view operate token",
	"GetCompaction PreviewTopic":                     "manage view operate",
	"SplitRange MergeRanges FlushTopic RollTopic":    "manage operate",
	"FlushMetadata":                                  "manage other-tenant operate",
	"ListPolicies DescribePolicy":                    "manage other-tenant view operate",
	"GetClusterStatus GetClusterStats GetTieringStatus ListBlockedRanges ListVnodes": "view operate",
	"SetBrokerState ClearFailed SetTieringPaused SweepBuckets":                       "operate",
	"CreatePolicy UpdatePolicy DeletePolicy ResolveSegment RaiseLevel":               "",
	"SplitVnode AddVnode CancelVnodeSplit ReclaimBucket MoveBucket":                  "",
	"PlanRestore RestorePolicies RestoreTopic AdoptTopic UndeleteTopic PurgeTopic":   "",
	"PutUser DeleteUser ListUsers SetAccess GetAccessStatus":                         "",
	"ChangeAcls ListAcls":  "",
	"Transact":             "write", // its other grants have their own test
	"GetTransaction":       "transaction view operate",
	"ListDeletedTopics":    "view operate",
	"ListTransactions":     "view operate",
	"AbortTransaction":     "operate",
	"GiveUpTransaction":    "",
	"GetSchema EncodeJson": "write read consume other-group manage other-tenant subject view operate token",
	"ListTopics SignOut": "none write read consume other-group manage other-tenant policy transaction subject view " +
		"operate token",
	"CreateToken RevokeSubject": "none write read consume other-group manage other-tenant policy transaction subject view operate",
	"WhoAmI": "none write read consume other-group manage other-tenant policy transaction subject view " +
		"operate token anonymous",
}

var principals = map[string]*v1.Grants{
	"none":        nil,
	"write":       {Write: []string{"shop.*"}},
	"read":        {Read: []string{"shop.none"}},
	"consume":     {Consume: []string{"shop.*/g"}},
	"other-group": {Consume: []string{"shop.*/g2"}},
	"manage":      {Manage: []string{"shop.*"}},
	"policy":      {Policy: []string{"*"}},
	"transaction": {Transaction: []string{"shop.*"}},
	"subject":     {Subject: []string{"shop.*"}},
	"view":        {Cluster: v1.ClusterRole_VIEW},
	"operate":     {Cluster: v1.ClusterRole_OPERATE},
	"admin":       {Cluster: v1.ClusterRole_ADMIN},
	"other-tenant": {
		Write: []string{
			"shop",
		},
		Read:    []string{"shop.nonex*"},
		Consume: []string{"bank.*/*"},
		Manage:  []string{"bank.*"},
	},
}

var protocols = map[string][]connecthttp.Option{
	"Connect": nil, "Connect GET": {connecthttp.WithHTTPGet(), connecthttp.WithProtoJSON()},
	"gRPC": {connecthttp.WithGRPC()}, "gRPC-Web": {connecthttp.WithGRPCWeb()},
}

func publicMethods() (out []protoreflect.MethodDescriptor) {
	protoregistry.GlobalFiles.RangeFilesByPackage("malachi.v1", func(f protoreflect.FileDescriptor) bool {
		for i := range f.Services().Len() {
			for methods, j := f.Services().Get(i).Methods(), 0; j < methods.Len(); j++ {
				out = append(out, methods.Get(j))
			}
		}
		return true
	})
	return out
}

func procedureOf(m protoreflect.MethodDescriptor) string {
	return fmt.Sprintf("/%s/%s", m.Parent().FullName(), m.Name())
}

// call sends a request that names a missing topic, and has an invalid nonce so that it creates
// nothing.
func (c caller) call(ctx context.Context, m protoreflect.MethodDescriptor) error {
	return c.callAbout(ctx, m, "shop.none")
}

// callAbout is call for another topic, which is also the name of a transactional ID.
func (c caller) callAbout(ctx context.Context, m protoreflect.MethodDescriptor, topic string) error {
	request, fields := dynamicpb.NewMessage(m.Input()), m.Input().Fields()
	for name, value := range map[protoreflect.Name]string{
		"topic": topic, "topics": topic, "name": topic, "id": topic, "group": "g", "nonce": strings.Repeat("?", 999),
	} {
		switch f := fields.ByName(name); {
		case f == nil:
		case f.IsList():
			request.Mutable(f).List().Append(protoreflect.ValueOf(value))
		case name == "name" && fields.ByName("topic") != nil: // of a member or a policy
			request.Set(f, protoreflect.ValueOf("bank.x"))
		default:
			request.Set(f, protoreflect.ValueOf(value))
		}
	}
	if m.Name() == "Transact" {
		proto.Merge(request, &v1.TransactRequest{Writes: []*v1.TopicWrite{{Topic: topic}}})
	}
	if m.Name() == "CheckMirror" {
		proto.Merge(request, &v1.CheckMirrorRequest{Creation: &v1.CreateMirrorRequest{Topic: topic}})
	}
	if m.Name() == "PreviewTopic" {
		proto.Merge(request, &v1.PreviewTopicRequest{Update: &v1.UpdateTopicRequest{Name: topic}})
	}
	spec := connect.Spec{StreamType: connect.StreamTypeUnary, Schema: m, Procedure: procedureOf(m)}
	if m.Options().(*descriptorpb.MethodOptions).GetIdempotencyLevel() == descriptorpb.MethodOptions_NO_SIDE_EFFECTS {
		spec.IdempotencyLevel = connect.IdempotencyNoSideEffects
	}
	if !m.IsStreamingServer() {
		return c.CallUnary(ctx, spec, request, dynamicpb.NewMessage(m.Output()))
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	spec.StreamType = connect.StreamTypeServer
	stream, err := c.CallServerStream(ctx, spec, request)
	if err != nil {
		return err
	}
	return stream.Receive(dynamicpb.NewMessage(m.Output()))
}

// denialOf returns the code of a denial, or 0. A call that was not decided is repeated.
func (c *cluster) denialOf(call func() error) (code connect.Code) {
	for {
		err := call()
		switch code := connect.CodeOf(err); {
		case err == nil || c.t.Context().Err() != nil:
		case code == connect.CodeUnauthenticated, code == connect.CodePermissionDenied:
			return code
		case strings.Contains(err.Error(), "cannot read the cluster's current users"):
			continue
		}
		return 0
	}
}

func TestEveryRPCNeedsItsGrant(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-O4")
	c := startCluster(t, 1)
	unknown, _ := newKey(t)
	invalid := map[string]string{"anonymous": "", "unknown": unknown, "malformed": unknown[:20], "jwt": "a.b.c"}
	credentials := maps.Clone(invalid)
	for name, grants := range principals {
		credentials[name] = c.addUser(&v1.User{Name: name, Grants: grants})
	}
	credentials["token"] = asAdmin(c, caller.CreateToken, &v1.CreateTokenRequest{Grants: principals["read"]}).GetToken()
	who := map[string][]string{}
	for methods, names := range allowed {
		for method := range strings.FieldsSeq(methods) {
			who[method] = append(strings.Fields(names), "admin")
		}
	}
	for _, mode := range []v1.AccessMode{v1.AccessMode_ENFORCE, v1.AccessMode_AUDIT, v1.AccessMode_OPEN} {
		c.setMode(mode)
		var calls sync.WaitGroup
		slots := make(chan struct{}, 200) // denials share their reads of the root group
		for _, m := range publicMethods() {
			names, listed := who[string(m.Name())]
			if !listed {
				t.Fatalf("%s is not in the table of this test", m.FullName())
			}
			for name, credential := range credentials {
				var want connect.Code
				if _, isInvalid := invalid[name]; isInvalid {
					want = connect.CodeUnauthenticated
				} else {
					want = connect.CodePermissionDenied
				}
				isKeylessToken := mode == v1.AccessMode_OPEN && name == "anonymous" &&
					(m.Name() == "CreateToken" || m.Name() == "RevokeSubject")
				if slices.Contains(names, name) || isKeylessToken ||
					(mode != v1.AccessMode_ENFORCE && m.Parent().Name() != "AccessService") {
					want = 0
				}
				for protocol, options := range protocols {
					if mode != v1.AccessMode_ENFORCE && protocol != "Connect" {
						continue
					}
					slots <- struct{}{}
					calls.Go(func() {
						defer func() { <-slots }()
						if got := c.denialOf(
							func() error { return c.as(credential, 0, options...).call(t.Context(), m) },
						); got != want {
							t.Errorf("%v, %s, %s by %s: got %v, want %v", mode, protocol, m.Name(), name, got, want)
						}
					})
				}
			}
		}
		calls.Wait()
	}
}

// The announced body never comes, so the response cannot depend on it.
func TestUnauthenticatedCallsAreRefusedBeforeTheirBody(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 1)
	var calls sync.WaitGroup
	for _, m := range publicMethods() {
		if m.Name() == "WhoAmI" || m.IsStreamingServer() {
			continue
		}
		calls.Go(func() {
			status := http.StatusServiceUnavailable
			for status == http.StatusServiceUnavailable && t.Context().Err() == nil {
				status = c.rawPost(procedureOf(m), 1000, nil)
			}
			if status != http.StatusUnauthorized {
				t.Errorf("%s: status %d", m.Name(), status)
			}
		})
	}
	calls.Wait()
}

// rawPost speaks HTTP/1.1 like a simple client, which reads only after it has sent everything.
func (c *cluster) rawPost(path string, length int, body []byte) (status int) {
	conn, err := net.Dial("tcp", c.Brokers[0].API)
	if err != nil {
		return 0
	}
	defer conn.Close()
	if _, err := fmt.Fprintf(conn, "POST %s HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/proto\r\n"+
		"Content-Length: %d\r\n\r\n%s", path, length, body); err != nil {
		return 0
	}
	res, err := http.ReadResponse(bufio.NewReader(conn), nil)
	if err != nil {
		return 0
	}
	defer res.Body.Close()
	return res.StatusCode
}

func TestSimpleClientSeesTheRefusalOfALargeRequest(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 1)
	attempts := 0 // a sender that the scheduler stalls is cut off
	testwait.NoError(t, "the call is refused", func() error {
		status := c.rawPost("/malachi.v1.ProduceService/Produce", 8<<20, make([]byte, 8<<20))
		if attempts++; status != http.StatusUnauthorized && attempts < 20 {
			return fmt.Errorf("status %d", status)
		} else if status != http.StatusUnauthorized {
			t.Errorf("status %d", status)
		}
		return nil
	})
}
