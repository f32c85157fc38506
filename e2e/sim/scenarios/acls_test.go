package scenarios

import (
	"crypto/sha256"
	"errors"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/sasl/plain"
	"github.com/twmb/franz-go/pkg/sasl/scram"

	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// Each change is made while one broker is down, and is followed by a power loss of the others. The
// user has no grant for the topic, so only its ACLs decide.
func TestACLChangesOutlastPowerLosses(t *testing.T) {
	skipIfShort(t)
	simulate(t, setup{}, func(f *fixture) {
		const name = "by-acl"
		call(f, f.admin().CreateTopic, &v1.CreateTopicRequest{Name: name, Nonce: name, KafkaPartitions: 3})
		f.addAdmin()
		user := f.addUser().GetName()
		acls := []*v1.Acl{
			{Principal: "User:" + user, ResourceType: v1.Acl_TOPIC, ResourceName: name, Operation: v1.Acl_WRITE},
		}
		setMode := func(mode v1.AccessMode) {
			call(f, f.accessAt(f.Running()[0], adminKey).SetAccess, &v1.SetAccessRequest{Mode: mode})
			for _, b := range f.Running() { // a linearizable read
				call(f, f.accessAt(b, adminKey).ListAcls, &v1.ListAclsRequest{AcceptDeny: true})
			}
		}
		everyone := []*v1.Acl{
			{Principal: "User:*", ResourceType: v1.Acl_TOPIC, ResourceName: name, Operation: v1.Acl_ALL},
		}
		for round, change := range []*v1.ChangeAclsRequest{
			{Create: acls}, {CreateDeny: everyone}, {DeleteDeny: everyone}, {Delete: acls},
			{Create: everyone}, {CreateDeny: acls},
		} {
			var want error
			if round%2 == 1 {
				want = kerr.TopicAuthorizationFailed
			}
			f.Kill(f.pickAny())
			call(f, f.accessAt(f.pickAny(), adminKey).ChangeAcls, change)
			f.PowerLoss(f.Running()...)
			f.start(f.Brokers()...)

			setMode(v1.AccessMode_ENFORCE)
			k := f.newKafka(kgo.SASL(scram.Auth{User: user, Pass: userPassword}.AsSha256Mechanism()))
			for partition := range int32(3) {
				record := &kgo.Record{Topic: name, Partition: partition}
				err := k.ProduceSync(f.within(world.Patience), record).FirstErr()
				if !errors.Is(err, want) {
					f.t.Errorf("after %v, a write to partition %d gives %v, want %v", change, partition, err, want)
				}
			}
			k.Close()
			setMode(v1.AccessMode_OPEN) // the fixture's own client has no key
		}
	})
}

func TestKafkaRevocationFailsUntilEveryBrokerConfirmsIt(t *testing.T) {
	simulate(t, setup{}, func(f *fixture) {
		f.addAdmin()
		user, b := f.addUser().GetName(), f.Running()[0]
		k := f.newKafka(kgo.SeedBrokers(b.Config.Kafka), kgo.RequestTimeoutOverhead(time.Minute),
			kgo.SASL(plain.Auth{User: "operator", Pass: adminKey}.AsMechanism()))
		require := func(want error, requests ...kmsg.Request) {
			f.t.Helper()
			for _, req := range requests {
				res, err := k.SeedBrokers()[0].RetriableRequest(f.ctx, req)
				f.must(err)
				switch res := res.(type) {
				case *kmsg.CreateACLsResponse:
					err = kerr.ErrorForCode(res.Results[0].ErrorCode)
				case *kmsg.DeleteACLsResponse:
					err = kerr.ErrorForCode(res.Results[0].ErrorCode)
				case *kmsg.AlterUserSCRAMCredentialsResponse:
					err = kerr.ErrorForCode(res.Results[0].ErrorCode)
				}
				if !errors.Is(err, want) {
					f.t.Errorf("%+v gives %v, want %v", req, err, want)
				}
			}
		}
		createACL := func(permission kmsg.ACLPermissionType) kmsg.Request {
			return &kmsg.CreateACLsRequest{Creations: []kmsg.CreateACLsRequestCreation{{
				ResourceType: kmsg.ACLResourceTypeTopic, ResourceName: topic, Principal: "User:" + user, Host: "*",
				ResourcePatternType: kmsg.ACLResourcePatternTypeLiteral, Operation: kmsg.ACLOperationRead,
				PermissionType: permission,
			}}}
		}
		setPassword := func(name string) kmsg.Request {
			return &kmsg.AlterUserSCRAMCredentialsRequest{Upsertions: []kmsg.AlterUserSCRAMCredentialsRequestUpsertion{{
				Name: name, Mechanism: 1, Iterations: 4096, Salt: []byte("the salt of a test"),
				SaltedPassword: make([]byte, sha256.Size),
			}}}
		}
		revocations := []kmsg.Request{
			createACL(kmsg.ACLPermissionTypeDeny),
			&kmsg.DeleteACLsRequest{Filters: []kmsg.DeleteACLsRequestFilter{{
				ResourceType: kmsg.ACLResourceTypeAny, ResourcePatternType: kmsg.ACLResourcePatternTypeAny,
				Operation: kmsg.ACLOperationAny, PermissionType: kmsg.ACLPermissionTypeAllow,
			}}},
			setPassword(user),
		}
		deletePassword := &kmsg.AlterUserSCRAMCredentialsRequest{
			Deletions: []kmsg.AlterUserSCRAMCredentialsRequestDeletion{{Name: user, Mechanism: 2}},
		}

		absent := f.Running()[1]
		absent.Stop()
		require(nil, createACL(kmsg.ACLPermissionTypeAllow), setPassword("new"))
		for range 2 { // a retry finds nothing to change
			require(kerr.RequestTimedOut, revocations...)
			require(kerr.RequestTimedOut, deletePassword)
		}
		f.start(absent)
		require(nil, revocations...)
		require(kerr.ResourceNotFound, deletePassword)
	})
}
