package scenarios

import (
	"bytes"
	"encoding/base64"
	"encoding/hex"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/broker"
	"github.com/malachilog/malachi/services/tier/userbackup"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

var (
	// These two are for admin_keys.
	rootKey, otherRootKey = access.NewKey([32]byte{10}), access.NewKey([32]byte{11})
	// These two belong to the user "app".
	appKey, leakedKey = access.NewKey([32]byte{12}), access.NewKey([32]byte{13})
)

const notRestored = "the source's users are not restored, because "

func listingKeys(keys ...string) func(*broker.Config) {
	return func(c *broker.Config) {
		c.AdminKeys = nil
		for _, key := range keys {
			c.AdminKeys = append(c.AdminKeys, hashOf(key))
		}
	}
}

// protectedBy describes a cluster that enforces access control, and whose client has an admin key.
func protectedBy(key string, brokers int) setup {
	return setup{brokers: brokers, bucket: true, key: key, configure: listingKeys(key)}
}

// putApp stores the user "app", which may read the topic.
func (f *fixture) putApp(keys ...string) {
	f.t.Helper()
	app := &v1.User{Name: "app", Grants: &v1.Grants{Read: []string{topic}}}
	for _, key := range keys {
		app.Keys = append(app.Keys, &v1.ApiKey{Hash: hashOf(key).String()})
	}
	call(f, f.Client.Access().PutUser, &v1.PutUserRequest{User: app})
}

// fillSource flushes a topic with one record, and the user "app" with both of its keys.
func (f *fixture) fillSource() {
	f.t.Helper()
	f.createTopic(topic, 1, "")
	f.writeValue(topic, "1", 1)
	f.putApp(appKey, leakedKey)
	f.run("tiering", "flush")
}

func (f *fixture) setAccessMode(mode v1.AccessMode) {
	f.t.Helper()
	call(f, f.Client.Access().SetAccess, &v1.SetAccessRequest{Mode: mode})
}

func (f *fixture) requireAccessMode(want v1.AccessMode) {
	f.t.Helper()
	if got := call(f, f.Client.Access().WhoAmI, &v1.WhoAmIRequest{}).GetMode(); got != want {
		f.t.Errorf("the access mode is %v, want %v", got, want)
	}
}

// requireReaders checks at every broker who may read the topic.
func (f *fixture) requireReaders(want ...string) {
	f.t.Helper()
	for _, b := range f.Running() {
		for name, key := range map[string]string{"app": appKey, "leaked": leakedKey, "anonymous": ""} {
			_, err := f.clientWith(b, key).Admin().DescribeTopic(f.within(world.Patience),
				&v1.DescribeTopicRequest{Name: topic})
			if mayRead := slices.Contains(want, name); (err == nil) != mayRead {
				f.t.Errorf("%s at %s: got %v, want access: %t", name, b.Name, err, mayRead)
			}
		}
	}
}

// clientWith returns a client of one broker. An empty key means no credential.
func (f *fixture) clientWith(b *world.Broker, key string) *client.Client {
	cfg := client.Config{Servers: []string{b.URL()}, DisableDiscovery: true, HTTPClient: f.http}
	if key != "" {
		cfg.Credential = client.StaticCredential(key)
	}
	sdk, err := client.New(cfg)
	f.must(err)
	f.t.Cleanup(func() { _ = sdk.Close(f.ctx) }) // it reports that the context has ended
	return sdk
}

func (f *fixture) readClusterID() storage.ClusterID {
	id, err := storage.ParseClusterID(call(f, f.admin().GetClusterStatus, &v1.GetClusterStatusRequest{}).GetClusterId())
	f.must(err)
	return id
}

// findObject returns the key and the content of USERS or RIGHTS, or "".
func (f *fixture) findObject(b *world.Bucket, name string) (string, []byte) {
	all, err := b.Objects(f.ctx)
	f.must(err)
	for key, content := range all {
		if strings.HasSuffix(key, "/"+name) {
			return key, content
		}
	}
	return "", nil
}

func (f *fixture) overwriteObject(key string, content []byte) {
	_, err := f.Cluster.Bucket.Put(f.ctx, key, objectstore.ContentOf(content), objectstore.PutOptions{})
	f.must(err)
}

func (f *fixture) removeObject(name string) {
	key, _ := f.findObject(f.Cluster.Bucket, name)
	for _, err := range f.Cluster.Bucket.Delete(f.ctx, []string{key}) {
		f.must(err)
	}
}

func (f *fixture) readUsersBackup() *v1.UsersBackupStatus {
	return call(f, f.admin().GetTieringStatus, &v1.GetTieringStatusRequest{}).GetUsersBackup()
}

func (f *fixture) requireUsersBackup(want v1.UsersBackupStatus_State, text string) {
	f.t.Helper()
	got, shown := f.readUsersBackup(), f.run("tiering", "status")
	if got.GetState() != want || !strings.Contains(shown, text) {
		f.t.Fatalf("got %v, want %v and %q in:\n%s", got, want, text, shown)
	}
}

// restartListing restarts all brokers with other admin keys.
func (f *fixture) restartListing(keys ...string) {
	f.Kill(f.Running()...)
	for _, b := range f.Brokers() {
		listingKeys(keys...)(&b.Config)
	}
	f.start(f.Brokers()...)
}

// Nobody flushes the last changes, and the new cluster starts open.
func TestPlainRestoreBringsBackUsersAndEnforcement(t *testing.T) {
	inv.Covers(t, "INV-A5")
	simulate(t, protectedBy(rootKey, 3), func(f *fixture) {
		f.fillSource()
		call(f, f.Client.Access().PutUser, &v1.PutUserRequest{User: &v1.User{
			Name: "operator", Grants: &v1.Grants{Cluster: v1.ClusterRole_ADMIN},
			Keys: []*v1.ApiKey{{Hash: hashOf(adminKey).String()}},
		}})
		user := f.addUser()
		acls := []*v1.Acl{
			{Principal: "User:app", ResourceType: v1.Acl_TOPIC, ResourceName: "x", Operation: v1.Acl_READ},
		}
		call(f, f.Client.Access().ChangeAcls, &v1.ChangeAclsRequest{Create: acls, CreateDeny: acls})
		f.putApp(appKey)
		f.requireWithin(time.Minute, "the backup is current", func() bool {
			return f.readUsersBackup().GetState() == v1.UsersBackupStatus_CURRENT
		})
		listACLs := &v1.ListAclsRequest{AcceptDeny: true}
		wantACLs := call(f, f.Client.Access().ListAcls, listACLs)
		f.PowerLoss(f.Running()...)

		n, from := f.newCluster(protectedBy(rootKey, 3)), f.Cluster.Bucket.URL
		n.setAccessMode(v1.AccessMode_OPEN)
		n.requireExit(n.restoreFrom(from, "--dry-run"), 0, "brings back 3 users and 2 Kafka ACLs")
		n.requireAccessMode(v1.AccessMode_OPEN)
		result := n.restoreFrom(from)
		n.requireExit(result, 0, "restored 3 users and 2 Kafka ACLs")
		if strings.Contains(result.Stdout+result.Stderr, "WARNING") {
			f.t.Errorf("got %+v, want no warning", result)
		}
		n.requireReaders("app")
		n.requireValues(topic, "1")
		listed := call(n, n.Client.Access().ListUsers,
			&v1.ListUsersRequest{AcceptDeny: true, WithRestoredVersion: true})
		user.Version = listed.GetRestoredVersion()
		n.requireUser(n.Running()[0], user)
		if got := call(n, n.Client.Access().ListAcls, listACLs); !proto.Equal(got, wantACLs) {
			f.t.Errorf("got %v, want %v", got, wantACLs)
		}
		n.run("tiering", "flush")
		n.requireUsersBackup(v1.UsersBackupStatus_CURRENT, "current")
	})
}

func TestRepeatedRestoreRevivesNoDeletedUser(t *testing.T) {
	simulate(t, protectedBy(rootKey, 1), func(f *fixture) {
		f.fillSource()
		f.PowerLoss(f.Running()...)
		n := f.newCluster(protectedBy(rootKey, 1))
		n.requireExit(n.restoreFrom(f.Cluster.Bucket.URL), 0, "restored 1 user")
		call(n, n.Client.Access().DeleteUser, &v1.DeleteUserRequest{Name: "app"})
		n.requireExit(n.restoreFrom(f.Cluster.Bucket.URL), 0, "already restored")
		n.requireReaders()
	})
}

func TestRestoreGoesOnIfItsKeyOpensNothing(t *testing.T) {
	inv.Covers(t, "INV-A5")
	simulate(t, protectedBy(rootKey, 1), func(f *fixture) {
		f.fillSource()
		f.PowerLoss(f.Running()...)
		from, id := f.Cluster.Bucket.URL, hashOf(rootKey).ID()

		keyless := f.newCluster(setup{brokers: 1, bucket: true})
		result := keyless.restoreFrom(from)
		keyless.requireExit(result, 0, "list the source's admin key "+id)
		keyless.requireExit(result, 0, "WARNING: the restored topics are open to everyone")
		keyless.requireValues(topic, "1")

		n := f.newCluster(protectedBy(otherRootKey, 1))
		n.requireExit(n.restoreFrom(from), 0, "damaged or needs the key "+id)
		n.requireValues(topic, "1")
		n.requireReaders()

		// The right key can still add the users, but no other admin's call profits from it.
		n.restartListing(otherRootKey, rootKey)
		withKey := n.clientWith(n.Running()[0], rootKey).Admin()
		call(n, withKey.PlanRestore, &v1.PlanRestoreRequest{From: from})
		n.requireExit(n.restoreFrom(from), 0, notRestored)
		got := call(n, withKey.RestorePolicies, &v1.RestorePoliciesRequest{From: from})
		if got.GetUsers().GetUsers() != 1 {
			f.t.Errorf("got %v, want one user", got)
		}
		n.requireReaders("app", "leaked")
	})
}

func TestRestoreTakesNoUsersFromADamagedOrForgedBucket(t *testing.T) {
	inv.Covers(t, "INV-A5")
	for why, spoil := range map[string]func(*fixture, storage.ClusterID){
		"this bucket has no backup of them": func(f *fixture, _ storage.ClusterID) { f.removeObject("USERS") },
		"the record of revocations":         func(f *fixture, _ storage.ClusterID) { f.removeObject("RIGHTS") },
		"their backup is missing, corrupt": func(f *fixture, id storage.ClusterID) {
			f.overwriteObject(userbackup.Key(id), []byte("text"))
		},
		"this admin key does not open": func(f *fixture, id storage.ClusterID) { // the forger knows the hash
			forged, err := new(access.State).Apply(access.Change{Put: &access.User{
				Name: "forger", Keys: []access.Key{{Hash: hashOf(leakedKey)}},
				Grants: access.Grants{{Action: access.Admin}},
			}})
			f.must(err)
			hash := hashOf(rootKey)
			file, err := userbackup.Seal(id, userbackup.Users{Level: storage.CurrentLevel, Access: forged},
				[]access.SealingKey{{Admin: hash, Key: access.AdminSecret(hash).DeriveSealingKey(id)}})
			f.must(err)
			f.overwriteObject(userbackup.Key(id), file)
		},
	} {
		t.Run(why, func(t *testing.T) {
			simulate(t, protectedBy(rootKey, 1), func(f *fixture) {
				f.fillSource()
				id := f.readClusterID()
				f.PowerLoss(f.Running()...)
				spoil(f, id)
				n := f.newCluster(protectedBy(rootKey, 1))
				n.requireExit(n.restoreFrom(f.Cluster.Bucket.URL), 0, notRestored+why)
				n.requireValues(topic, "1")
				n.requireReaders()
			})
		})
	}
}

func TestOutdatedBackupOfUsersRevivesNoRevokedKey(t *testing.T) {
	inv.Covers(t, "INV-A5")
	simulate(t, protectedBy(rootKey, 1), func(f *fixture) {
		f.fillSource()
		key, outdated := f.findObject(f.Cluster.Bucket, "USERS")
		f.putApp(appKey)
		f.run("tiering", "flush")
		f.PowerLoss(f.Running()...)
		f.overwriteObject(key, outdated)

		n := f.newCluster(protectedBy(rootKey, 1))
		result := n.restoreFrom(f.Cluster.Bucket.URL)
		n.requireReaders("app")
		n.requireExit(result, 0, "lose credentials, grants or ACLs: [app]")
	})
}

func TestLogoutDoesNotOutdateTheBackupOfUsers(t *testing.T) {
	simulate(t, protectedBy(rootKey, 1), func(f *fixture) {
		f.fillSource()
		call(f, f.Client.Access().RevokeSubject, &v1.RevokeSubjectRequest{User: "app", Subject: "ann"})
		f.Sleep(time.Minute)
		f.PowerLoss(f.Running()...)

		n := f.newCluster(protectedBy(rootKey, 1))
		if result := n.restoreFrom(f.Cluster.Bucket.URL); strings.Contains(result.Stderr, "lacks their last changes") {
			f.t.Errorf("got %+v, want no notice about the backup", result)
		}
		n.requireReaders("app", "leaked")
	})
}

// A caller in both groups is denied the topic, and would get it if only "staff" were restored.
func TestOutdatedBackupOfUsersLiftsNoDenial(t *testing.T) {
	inv.Covers(t, "INV-A5")
	simulate(t, protectedBy(rootKey, 1), func(f *fixture) {
		for _, name := range []string{"staff", "interns"} {
			call(f, f.Client.Access().PutUser, &v1.PutUserRequest{User: &v1.User{
				Name: name, Oidc: []string{"groups=" + name}, Grants: &v1.Grants{Read: []string{topic}},
			}})
		}
		call(f, f.Client.Access().ChangeAcls, &v1.ChangeAclsRequest{CreateDeny: []*v1.Acl{
			{Principal: "User:interns", ResourceType: v1.Acl_TOPIC, ResourceName: topic, Operation: v1.Acl_READ},
		}})
		f.fillSource()
		key, outdated := f.findObject(f.Cluster.Bucket, "USERS")
		call(f, f.Client.Access().PutUser,
			&v1.PutUserRequest{User: &v1.User{Name: "interns", Oidc: []string{"groups=x"}}})
		f.run("tiering", "flush")
		f.PowerLoss(f.Running()...)
		f.overwriteObject(key, outdated)

		n := f.newCluster(protectedBy(rootKey, 1))
		n.requireExit(n.restoreFrom(f.Cluster.Bucket.URL), 0, notRestored+"their backup is outdated")
	})
}

func TestFormerBucketRevivesNoRevokedKey(t *testing.T) {
	inv.Covers(t, "INV-A5")
	cluster := protectedBy(rootKey, 1)
	cluster.bucket = false // so that the users follow the default policy
	simulate(t, cluster, func(f *fixture) {
		former, next := f.World.Bucket("former"), f.World.Bucket("next")
		f.setDefaults(&v1.PolicySettings{TieringBucket: &former.URL})
		f.fillSource()
		f.setDefaults(&v1.PolicySettings{TieringBucket: &next.URL})
		f.putApp(appKey)
		f.run("tiering", "flush")
		f.PowerLoss(f.Running()...)

		n := f.newCluster(protectedBy(rootKey, 1))
		n.requireExit(n.restoreFrom(former.URL), 0, "restored 1 user")
		n.requireReaders("app")
	})
}

func TestAnonymousComesOnlyFromAnEnforcingSource(t *testing.T) {
	for mode, readers := range map[v1.AccessMode][]string{
		v1.AccessMode_OPEN:    {"app", "leaked"},
		v1.AccessMode_AUDIT:   {"app", "leaked"},
		v1.AccessMode_ENFORCE: {"app", "leaked", "anonymous"},
	} {
		t.Run(mode.String(), func(t *testing.T) {
			simulate(t, protectedBy(rootKey, 1), func(f *fixture) {
				f.setAccessMode(mode)
				call(f, f.Client.Access().PutUser, &v1.PutUserRequest{User: &v1.User{
					Name: access.Anonymous, Grants: &v1.Grants{Read: []string{topic}},
				}})
				call(f, f.Client.Access().ChangeAcls, &v1.ChangeAclsRequest{Create: []*v1.Acl{{
					Principal: access.PrincipalOf(access.Anonymous), ResourceType: v1.Acl_TOPIC, ResourceName: topic,
					Operation: v1.Acl_READ,
				}}})
				f.fillSource()
				f.PowerLoss(f.Running()...)

				n := f.newCluster(protectedBy(rootKey, 1))
				result := n.restoreFrom(f.Cluster.Bucket.URL)
				n.requireExit(result, 0, "Access control is enforced")
				n.requireReaders(readers...)
				isTold := strings.Contains(result.Stderr, "anonymous callers")
				if isTold == (mode == v1.AccessMode_ENFORCE) {
					f.t.Errorf("the omission is reported: %t, in:\n%s", isTold, result.Stderr)
				}
			})
		})
	}
}

func TestClusterInUseTakesNoUsers(t *testing.T) {
	for why, use := range map[string]func(*fixture){
		"this cluster has its own": func(n *fixture) { n.putApp() },
		"this cluster has records of its own": func(n *fixture) {
			n.createTopic("own", 1, "")
			n.writeValue("own", "1", 1)
		},
	} {
		t.Run(why, func(t *testing.T) {
			simulate(t, protectedBy(rootKey, 1), func(f *fixture) {
				f.fillSource()
				f.PowerLoss(f.Running()...)
				n := f.newCluster(protectedBy(rootKey, 1))
				use(n)
				n.requireExit(n.restoreFrom(f.Cluster.Bucket.URL), 0, notRestored+why)
				n.requireValues(topic, "1")
				n.requireReaders()
			})
		})
	}
}

func TestRestoreOfOneTopicBringsNoUsersAndWarns(t *testing.T) {
	simulate(t, protectedBy(rootKey, 1), func(f *fixture) {
		f.fillSource()
		f.PowerLoss(f.Running()...)
		n := f.newCluster(protectedBy(rootKey, 1))
		n.setAccessMode(v1.AccessMode_OPEN)
		n.requireExit(n.restoreFrom(f.Cluster.Bucket.URL, "--topic", topic), 0, "open to everyone. See")
		n.requireAccessMode(v1.AccessMode_OPEN)
	})
}

// A broker is down, so the old sealing key cannot be dropped at first.
func TestRemovedAdminKeyOpensNoLaterBackup(t *testing.T) {
	inv.Covers(t, "INV-A5")
	simulate(t, protectedBy(rootKey, 3), func(f *fixture) {
		f.fillSource()
		id := f.readClusterID()
		requireSealedFor := func(want ...string) {
			f.t.Helper()
			_, file := f.findObject(f.Cluster.Bucket, "USERS")
			backup, err := userbackup.Parse(file)
			f.must(err)
			for i, key := range []string{rootKey, otherRootKey} {
				_, err := backup.Open(id, access.NewAdminSecret(key).DeriveSealingKey(id))
				if opens := slices.Contains(want, key); (err == nil) != opens {
					f.t.Errorf("key %d: got %v, want it to open the backup: %t", i, err, opens)
				}
			}
		}
		flushWith := func(key string) {
			call(f, f.clientWith(f.Running()[0], key).Admin().FlushMetadata, &v1.FlushMetadataRequest{})
		}
		f.restartListing(rootKey, otherRootKey)
		flushWith(rootKey)
		requireSealedFor(rootKey)
		flushWith(otherRootKey)
		requireSealedFor(rootKey, otherRootKey)

		f.restartListing(otherRootKey)
		f.Kill(f.Brokers()[2])
		flushWith(otherRootKey)
		requireSealedFor(otherRootKey)

		// Once it has been dropped, listing the key again is not enough.
		f.start(f.Brokers()[2])
		f.Sleep(2 * time.Minute)
		f.restartListing(rootKey, otherRootKey)
		flushWith(otherRootKey)
		requireSealedFor(otherRootKey)
	})
}

func TestStatusSaysIfTheBackupOfUsersIsMissingOrOld(t *testing.T) {
	simulate(t, protectedBy(rootKey, 1), func(f *fixture) {
		if got := f.readUsersBackup(); got != nil {
			f.t.Errorf("without users: got %v, want nothing", got)
		}
		f.fillSource()
		current := "current, and opened by the admin key " + hashOf(rootKey).ID()
		f.requireUsersBackup(v1.UsersBackupStatus_CURRENT, current)

		key, _ := f.findObject(f.Cluster.Bucket, "USERS")
		f.Cluster.Bucket.Inject(memstore.Fault{Kind: memstore.Denied403, Op: memstore.Put, Prefix: key})
		f.putApp(appKey)
		f.requireUsersBackup(v1.UsersBackupStatus_OLD, "OLD, from")
		f.Cluster.Bucket.Heal()
		f.requireWithin(5*time.Minute, "the backup is current", func() bool {
			return f.readUsersBackup().GetState() == v1.UsersBackupStatus_CURRENT
		})

		for _, spoil := range []func(){
			func() { f.removeObject("USERS") },
			func() { f.removeObject("RIGHTS") },
			func() { f.overwriteObject(key, []byte("text")) },
		} {
			spoil()
			f.requireUsersBackup(v1.UsersBackupStatus_MISSING, "run `malachi tiering flush`")
			f.run("tiering", "flush")
			f.requireUsersBackup(v1.UsersBackupStatus_CURRENT, current)
		}
	})
}

// The fixture's client has the key of a stored admin, which is not in admin_keys at that time.
func TestStatusSaysThatNoAdminKeySealsTheUsers(t *testing.T) {
	simulate(t, protectedBy(adminKey, 1), func(f *fixture) {
		f.addAdmin()
		f.restartListing()
		f.requireUsersBackup(v1.UsersBackupStatus_MISSING, "set admin_keys")
		f.restartListing(rootKey)
		f.requireUsersBackup(v1.UsersBackupStatus_MISSING, "no admin key seals it yet")
		call(f, f.accessAt(f.Running()[0], rootKey).WhoAmI, &v1.WhoAmIRequest{})
		f.requireWithin(time.Minute, "the backup is current", func() bool {
			return f.readUsersBackup().GetState() == v1.UsersBackupStatus_CURRENT
		})
	})
}

// A version at the floor level might not know every limit on a user's rights.
func TestUsersAreNotRestoredBelowTheLevelOfTheirBackup(t *testing.T) {
	simulate(t, protectedBy(rootKey, 1), func(f *fixture) {
		f.fillSource()
		f.PowerLoss(f.Running()...)
		upgraded := protectedBy(rootKey, 1)
		upgraded.level = storage.FloorLevel
		n := f.newCluster(upgraded)
		n.requireExit(n.restoreFrom(f.Cluster.Bucket.URL), 0, notRestored)
		n.requireReaders()
	})
}

// The flush is made with a stored admin's key, so the survivor must still have the sealing key.
func TestRecoveredClusterKeepsSealingItsUsers(t *testing.T) {
	skipIfShort(t)
	simulate(t, protectedBy(rootKey, 3), func(f *fixture) {
		f.fillSource()
		call(f, f.Client.Access().PutUser, &v1.PutUserRequest{User: &v1.User{
			Name: "operator", Grants: &v1.Grants{Cluster: v1.ClusterRole_ADMIN},
			Keys: []*v1.ApiKey{{Hash: hashOf(adminKey).String()}},
		}})
		survivor := f.pickAny()
		f.Kill(survivor)
		f.putApp(appKey)
		f.run("tiering", "flush")
		f.Kill(f.Running()...)
		f.runRecover(survivor, "--yes", true)
		f.start(survivor)
		call(f, f.clientWith(survivor, adminKey).Admin().FlushMetadata, &v1.FlushMetadataRequest{})
		f.PowerLoss(survivor)

		n := f.newCluster(protectedBy(rootKey, 1))
		result := n.restoreFrom(f.Cluster.Bucket.URL)
		if !strings.Contains(result.Stderr, "restored 2 users") || strings.Contains(result.Stderr, "last changes") {
			f.t.Errorf("got %+v, want 2 users from a current backup", result)
		}
		n.requireReaders("app")
	})
}

func TestBackupOfUsersFollowsAMoveAndOutlastsASweep(t *testing.T) {
	simulate(t, protectedBy(rootKey, 1), func(f *fixture) {
		f.fillSource()
		from, to := f.Cluster.Bucket, f.World.Bucket("moved")
		f.run("tiering", "pause")
		f.copyObjects(to, func(objectstore.Info) bool { return true })
		f.putApp(appKey)
		f.run("tiering", "move", from.URL, to.URL)
		from.Vanish()
		f.run("tiering", "resume")
		f.Sleep(time.Minute)
		for _, b := range call(f, f.admin().SweepBuckets, &v1.SweepBucketsRequest{}).GetBuckets() {
			if b.GetStrange().GetCount()+b.GetUnknown().GetCount() > 0 {
				f.t.Errorf("got %v, want no strange or unknown objects", b)
			}
		}
		f.requireUsersBackup(v1.UsersBackupStatus_CURRENT, "current")
		f.PowerLoss(f.Running()...)

		n := f.newCluster(protectedBy(rootKey, 1))
		n.requireExit(n.restoreFrom(to.URL), 0, "restored 1 user")
		n.requireReaders("app")
	})
}

func TestKeysAppearInNoBucketLogOrResponse(t *testing.T) {
	inv.Covers(t, "INV-A5", "INV-O3")
	simulate(t, protectedBy(rootKey, 1), func(f *fixture) {
		f.fillSource()
		n := f.newCluster(protectedBy(rootKey, 1))
		secret := access.NewAdminSecret(rootKey)
		secrets := [][]byte{[]byte(rootKey), secret[:]}
		shown := fmt.Appendln(nil, n.restoreFrom(f.Cluster.Bucket.URL, "-o", "json"))
		for _, c := range []*fixture{f, n} {
			key := secret.DeriveSealingKey(c.readClusterID())
			secrets = append(secrets, key[:])
			c.run("tiering", "flush")
			c.requireUsersBackup(v1.UsersBackupStatus_CURRENT, "current")
			shown = fmt.Appendln(shown, c.run("tiering", "status", "-o", "json"),
				c.run("cluster", "status", "-o", "json"))
			objects, err := c.Cluster.Bucket.Objects(f.ctx)
			f.must(err)
			for _, content := range objects {
				shown = append(shown, content...)
			}
		}
		shown = fmt.Appendln(shown, f.Logs(slog.LevelDebug))
		for i, s := range secrets {
			for _, form := range []string{string(s), hex.EncodeToString(s), base64.RawStdEncoding.EncodeToString(s)} {
				if bytes.Contains(shown, []byte(form)) {
					f.t.Errorf("secret %d appears as %q", i, form)
				}
			}
		}
	})
}
