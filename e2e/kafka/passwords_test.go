package kafka

import (
	"crypto/pbkdf2"
	"crypto/sha256"
	"crypto/sha512"
	"encoding/base64"
	"io"
	"os"
	"os/exec"
	"strings"
	"sync"
	"testing"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"
	"github.com/twmb/franz-go/pkg/sasl"
	"github.com/twmb/franz-go/pkg/sasl/plain"
	"github.com/twmb/franz-go/pkg/sasl/scram"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

type (
	upsertion = kmsg.AlterUserSCRAMCredentialsRequestUpsertion
	deletion  = kmsg.AlterUserSCRAMCredentialsRequestDeletion
)

const testSalt = "the salt of a test"

// upsert salts a password as Kafka's admin clients do.
func upsert(name, password string, mechanism int8) upsertion {
	salted, _ := pbkdf2.Key(sha256.New, password, []byte(testSalt), 4096, sha256.Size)
	if mechanism == 2 {
		salted, _ = pbkdf2.Key(sha512.New, password, []byte(testSalt), 4096, sha512.Size)
	}
	return upsertion{Name: name, Mechanism: mechanism, Iterations: 4096, Salt: []byte(testSalt), SaltedPassword: salted}
}

// alterPasswords returns the error for the first user.
func alterPasswords(t testing.TB, k *kgo.Client, deletions []deletion, upsertions ...upsertion) error {
	req := &kmsg.AlterUserSCRAMCredentialsRequest{Deletions: deletions, Upsertions: upsertions}
	res, err := req.RequestWith(t.Context(), k)
	if err != nil {
		return err
	}
	return kerr.ErrorForCode(res.Results[0].ErrorCode)
}

func (c *cluster) connectAsAdmin() *kgo.Client {
	key, _ := newKey("admin")
	return c.connect(withKey(key))
}

// authenticate signs in on an open connection, whether it has done so before or not.
func (w wire) authenticate(m sasl.Mechanism) error {
	w.call(&kmsg.SASLHandshakeRequest{Version: 1, Mechanism: m.Name()})
	session, message, err := m.Authenticate(w.t.Context(), "")
	for done := false; err == nil && !done; {
		req := &kmsg.SASLAuthenticateRequest{Version: 1, SASLAuthBytes: message}
		res, ok := w.call(req).(*kmsg.SASLAuthenticateResponse)
		switch {
		case !ok:
			return io.EOF
		case res.ErrorCode != 0:
			return &refusal{kerr.ErrorForCode(res.ErrorCode), *res.ErrorMessage}
		}
		done, message, err = session.Challenge(res.SASLAuthBytes)
	}
	return err
}

type refusal struct {
	code error
	text string
}

func (r *refusal) Error() string { return r.text }
func (r *refusal) Unwrap() error { return r.code }

func listMechanisms(name, password string) []sasl.Mechanism {
	auth := scram.Auth{User: name, Pass: password}
	return []sasl.Mechanism{
		auth.AsSha256Mechanism(), auth.AsSha512Mechanism(), plain.Auth{User: name, Pass: password}.AsMechanism(),
	}
}

// produceWithKcat writes one record to the topic t.
func (c *cluster) produceWithKcat(t *testing.T, settings ...string) {
	if _, err := exec.LookPath("kcat"); err != nil && os.Getenv("CI") != "true" {
		t.Skip("kcat is not installed")
	}
	cmd := exec.CommandContext(t.Context(), "kcat", "-b", c.seeds[0], "-P", "-t", "t")
	for _, s := range settings {
		cmd.Args = append(cmd.Args, "-X", s)
	}
	cmd.Stdin = strings.NewReader("a record\n")
	before := len(c.read("t"))
	if out, err := cmd.CombinedOutput(); err != nil || len(c.read("t")) != before+1 {
		t.Fatalf("kcat: %v\n%s", err, out)
	}
}

func TestClientsSignInWithPasswords(t *testing.T) {
	inv.Covers(t, "INV-O3")
	t.Parallel()
	const name, password = "Svc/orders=eu,1", "pä55.word.1"
	c := startEnforcing(t, "t")
	both := []upsertion{upsert(name, password, 1), upsert(name, password, 2)}
	check(t, alterPasswords(t, c.connectAsAdmin(), nil, both...))
	send := func(options ...kgo.Opt) error {
		return c.connect(options...).ProduceSync(t.Context(), numbered("t", 0)).FirstErr()
	}
	wantError(t, send(kgo.SASL(listMechanisms(name, password)[0])), kerr.TopicAuthorizationFailed)

	// As Terraform and the console do, this replaces the user without naming its passwords.
	c.addUser(&v1.User{Name: name, Grants: &v1.Grants{Write: []string{"t"}}})
	for i, m := range listMechanisms(name, password) {
		check(t, c.dial(0).authenticate(m)) // a producer would retry forever
		check(t, send(kgo.SASL(m)))
		check(t, send(kgo.SASL(m), kgo.MaxVersions(kversion.V0_11_0()))) // bare tokens
		wrong := c.dial(0).authenticate(listMechanisms(name, "a wrong guess")[i])
		unknown := c.dial(0).authenticate(listMechanisms(password, password)[i])
		wantError(t, wrong, kerr.SaslAuthenticationFailed)
		if unknown == nil || wrong.Error() != unknown.Error() {
			t.Errorf("%s: got %v; %v, want the same error for a wrong password and an unknown user",
				m.Name(), wrong, unknown)
		}
		t.Run("kcat/"+m.Name(), func(t *testing.T) {
			c.produceWithKcat(t, "security.protocol=SASL_PLAINTEXT", "sasl.mechanism="+m.Name(),
				"sasl.username="+name, "sasl.password="+password)
		})
	}
	c.awaitLog("SCRAM_SHA_512")
	c.awaitLog("the user name or the password is wrong")
	log := c.Brokers[0].Log.String()
	for _, secret := range []string{password, "a wrong guess", base64.StdEncoding.EncodeToString([]byte(testSalt))} {
		if strings.Contains(log, secret) {
			t.Errorf("the log has %q", secret)
		}
	}

	// Without enforcement, PLAIN takes any password. SCRAM cannot, as it proves the broker too.
	testcluster.Call(t, c.native.Access().SetAccess, &v1.SetAccessRequest{Mode: v1.AccessMode_OPEN})
	check(t, send(kgo.SASL(listMechanisms("any", "thing")[2])))
	check(t, send(kgo.SASL(listMechanisms(name, password)[0])))
	wantError(t, c.dial(0).authenticate(listMechanisms("any", "thing")[0]), kerr.SaslAuthenticationFailed)
}

func TestRevokedPasswordEndsItsConnections(t *testing.T) {
	inv.Covers(t, "INV-W6")
	t.Parallel()
	c := startEnforcing(t, "t")
	admin, sequence := c.connectAsAdmin(), int32(-1)
	produce := func(w wire) error {
		sequence++
		return w.produce(request("t", 0, sequence, kmsg.Record{Value: []byte("v")}))
	}
	for _, revoke := range []func(){
		func() { check(t, alterPasswords(t, admin, nil, upsert("app", "new", 1))) },
		func() { check(t, alterPasswords(t, admin, []deletion{{Name: "app", Mechanism: 1}})) },
		func() { c.addUser(&v1.User{Name: "app", Passwords: &v1.Passwords{}}) },
		func() { testcluster.Call(t, c.native.Access().DeleteUser, &v1.DeleteUserRequest{Name: "app"}) },
	} {
		key := c.addUser(&v1.User{Name: "app", Grants: &v1.Grants{Write: []string{"t"}}})
		check(t, alterPasswords(t, admin, nil, upsert("app", "old", 1)))
		old := listMechanisms("app", "old")
		byScram, _ := c.signIn(key) // it signs in again, with a password
		byPlain := c.dial(0)
		check(t, byScram.authenticate(old[0]))
		check(t, byPlain.authenticate(old[2]))
		check(t, produce(byScram))
		check(t, produce(byPlain))
		revoke()
		wantError(t, produce(byScram), io.EOF)
		wantError(t, produce(byPlain), io.EOF)
		wantError(t, c.dial(0).authenticate(old[0]), kerr.SaslAuthenticationFailed)
	}
	c.wantCount("t", 8)
}

func TestPlainAcceptsOnlyTheNewPasswordAfterOneMechanismChanges(t *testing.T) {
	t.Parallel()
	c := startEnforcing(t, "t")
	admin := c.connectAsAdmin()
	old, next := listMechanisms("app", "old"), listMechanisms("app", "new")
	check(t, alterPasswords(t, admin, nil, upsert("app", "old", 1), upsert("app", "old", 2)))
	open := c.dial(0)
	check(t, open.authenticate(old[2]))

	check(t, alterPasswords(t, admin, nil, upsert("app", "new", 2)))
	c.addUser(&v1.User{Name: "app", Grants: &v1.Grants{Write: []string{"t"}}}) // it names no password
	wantError(t, open.produce(request("t", 0, 0, kmsg.Record{Value: []byte("v")})), io.EOF)
	wantError(t, c.dial(0).authenticate(old[2]), kerr.SaslAuthenticationFailed)
	check(t, c.dial(0).authenticate(next[2]))
	check(t, c.dial(0).authenticate(old[0])) // as in Kafka

	check(t, alterPasswords(t, admin, nil, upsert("app", "new", 1)))
	check(t, alterPasswords(t, admin, []deletion{{Name: "app", Mechanism: 1}}))
	check(t, c.dial(0).authenticate(next[2]))
}

func TestOnlyAdminsManagePasswords(t *testing.T) {
	inv.Covers(t, "INV-W6")
	t.Parallel()
	c := startEnforcing(t)
	operator := c.connect(withKey(c.addUser(&v1.User{
		Name: "operator", Grants: &v1.Grants{Cluster: v1.ClusterRole_OPERATE, Manage: []string{"*"}},
	})))
	refuse := func(k *kgo.Client) {
		wantError(t, alterPasswords(t, k, nil, upsert("operator", "x", 1)), kerr.ClusterAuthorizationFailed)
		res, err := new(kmsg.DescribeUserSCRAMCredentialsRequest).RequestWith(t.Context(), k)
		check(t, err)
		wantError(t, kerr.ErrorForCode(res.ErrorCode), kerr.ClusterAuthorizationFailed)
	}
	refuse(operator)
	testcluster.Call(t, c.native.Access().SetAccess, &v1.SetAccessRequest{Mode: v1.AccessMode_OPEN})
	refuse(operator)
	refuse(c.connect())
	refuse(c.connect(kgo.SASL(listMechanisms("operator", "x")[2])))
}

func TestPasswordCallsRespondAsKafkaDoes(t *testing.T) {
	t.Parallel()
	c := startEnforcing(t)
	admin := c.connectAsAdmin()
	var concurrent sync.WaitGroup
	for _, mechanism := range []int8{1, 2} {
		k := c.connectAsAdmin()
		concurrent.Go(func() {
			if err := alterPasswords(t, k, nil, upsert("app", "x", mechanism)); err != nil {
				t.Error(err)
			}
		})
	}
	concurrent.Wait()
	changed := func(edit func(*upsertion)) upsertion {
		u := upsert("app", "y", 1)
		edit(&u)
		return u
	}
	for _, u := range []upsertion{
		changed(func(u *upsertion) { u.Iterations = 4095 }), changed(func(u *upsertion) { u.Iterations = 16385 }),
		changed(func(u *upsertion) { u.Salt = nil }), changed(func(u *upsertion) { u.Mechanism = 2 }),
		upsert("", "y", 1), upsert("anonymous", "y", 1),
	} {
		wantError(t, alterPasswords(t, admin, nil, u), kerr.UnacceptableCredential)
	}
	wantError(t, alterPasswords(t, admin, nil, upsert("app", "y", 3)), kerr.UnsupportedSaslMechanism)
	wantError(t, alterPasswords(t, admin, []deletion{{Name: "app", Mechanism: 1}}, upsert("app", "y", 1)),
		kerr.DuplicateResource)
	wantError(t, alterPasswords(t, admin, []deletion{{Name: "new", Mechanism: 1}}, upsert("new", "y", 2)),
		kerr.ResourceNotFound)
	check(t, c.dial(0).authenticate(listMechanisms("app", "x")[0]))

	c.addUser(&v1.User{Name: "keyed"})
	describe := func(names ...string) []kmsg.DescribeUserSCRAMCredentialsResponseResult {
		req := &kmsg.DescribeUserSCRAMCredentialsRequest{}
		for _, name := range names {
			req.Users = append(req.Users, kmsg.DescribeUserSCRAMCredentialsRequestUser{Name: name})
		}
		res, err := req.RequestWith(t.Context(), admin)
		check(t, err)
		return res.Results
	}
	for _, got := range [][]kmsg.DescribeUserSCRAMCredentialsResponseResult{describe(), describe("app")} {
		if len(got) != 1 || len(got[0].CredentialInfos) != 2 || got[0].CredentialInfos[1].Iterations != 4096 {
			t.Errorf("got %+v, want 1 result, 2 credential infos and Iterations 4096", got)
		}
	}
	got := append(describe("keyed", "app", "app"), describe("new")...)
	for i, want := range []error{kerr.ResourceNotFound, kerr.DuplicateResource, kerr.ResourceNotFound} {
		wantError(t, kerr.ErrorForCode(got[i].ErrorCode), want)
	}
}
