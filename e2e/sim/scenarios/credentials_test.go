package scenarios

import (
	"errors"
	"os"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/scram"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/gate"
)

const userPassword = "pä55.word.1"

var adminKey = access.NewKey([32]byte{1})

func hashOf(key string) access.KeyHash {
	hash, _ := access.HashKey(key)
	return hash
}

// accessAt returns a client with a key, which calls only one broker.
func (f *fixture) accessAt(b *world.Broker, key string) malachiv1connect.AccessServiceClient {
	sdk, err := f.NewClient(client.Config{
		Servers: []string{b.URL()}, DisableDiscovery: true, Credential: client.StaticCredential(key),
	})
	f.must(err)
	return sdk.Access()
}

// addAdmin stores a user with adminKey. The mode stays open, so other calls need no key.
func (f *fixture) addAdmin() {
	f.t.Helper()
	bootstrapKey, b := access.NewKey([32]byte{2}), f.Running()[0]
	f.Kill(b)
	b.Config.AdminKeys = []access.KeyHash{hashOf(bootstrapKey)}
	b.Start()
	call(f, f.accessAt(b, bootstrapKey).SetAccess, &v1.SetAccessRequest{Mode: v1.AccessMode_OPEN})
	call(f, f.accessAt(b, bootstrapKey).PutUser, &v1.PutUserRequest{User: &v1.User{
		Name: "operator", Grants: &v1.Grants{Cluster: v1.ClusterRole_ADMIN},
		Keys: []*v1.ApiKey{{Hash: hashOf(adminKey).String()}},
	}})
	f.must(f.AwaitReady())
}

// addUser returns a new user with a password and a certificate, once all running brokers have it.
// It needs addAdmin.
func (f *fixture) addUser() *v1.User {
	f.t.Helper()
	var passwords []access.Password
	for _, m := range access.Mechanisms() {
		p, err := access.NewPassword(m, userPassword, [32]byte{3})
		f.must(err)
		passwords = append(passwords, p)
	}
	user := call(f, f.accessAt(f.Running()[0], adminKey).PutUser, &v1.PutUserRequest{User: &v1.User{
		Name: "Svc/orders=eu,1", Grants: &v1.Grants{Write: []string{topic}},
		Passwords:    gate.PasswordsToProto(passwords),
		Certificates: &v1.Certificates{Subjects: []string{`CN=orders,O=Acme\, Inc.`}},
	}}).GetUser()
	for _, b := range f.Running() { // a linearizable read
		call(f, f.accessAt(b, adminKey).ListUsers, &v1.ListUsersRequest{})
	}
	return user
}

// importUsers stands in for `user import --replace`, which the simulated CLI lacks.
func (f *fixture) importUsers(b *world.Broker, file string) {
	f.t.Helper()
	text, err := os.ReadFile(file)
	var saved v1.ListUsersResponse
	f.must(errors.Join(err, protojson.Unmarshal(text, &saved)))
	for _, u := range saved.GetUsers() {
		call(f, f.accessAt(b, adminKey).PutUser, &v1.PutUserRequest{User: u})
	}
}

// requireUser checks that the user of addUser is unchanged, and signs in with its password. The
// simulated network has no TLS, so the certificate is only compared.
func (f *fixture) requireUser(b *world.Broker, want *v1.User) {
	f.t.Helper()
	users := call(f, f.accessAt(b, adminKey).ListUsers, &v1.ListUsersRequest{Name: want.GetName()}).GetUsers()
	if len(users) != 1 || !proto.Equal(users[0], want) {
		f.t.Errorf("the users are %v, want %v", users, want)
	}
	for password, wantErr := range map[string]error{userPassword: nil, "wrong": kerr.SaslAuthenticationFailed} {
		auth := scram.Auth{User: want.GetName(), Pass: password}
		for _, signIn := range []kgo.Opt{kgo.SASL(auth.AsSha256Mechanism()), kgo.SASL(auth.AsSha512Mechanism())} {
			k, err := f.NewKafkaClient(signIn, kgo.SeedBrokers(b.Config.Kafka))
			f.must(err)
			if err := k.Ping(f.within(world.Patience)); !errors.Is(err, wantErr) {
				f.t.Errorf("the password %q gives %v, want %v", password, err, wantErr)
			}
		}
	}
}
