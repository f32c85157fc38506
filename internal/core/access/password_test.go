package access

import (
	"crypto/x509/pkix"
	"encoding/asn1"
	"encoding/base64"
	"errors"
	"fmt"
	"regexp"
	"strings"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
)

// The exchange of RFC 7677, for the user "user" with the password "pencil".
const (
	rfcFirst = "n,,n=user,r=rOprNGfwEbeRWgbNEkqO"
	rfcNonce = "%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0"
	rfcFinal = "c=biws,r=rOprNGfwEbeRWgbNEkqO" + rfcNonce + ",p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ="
)

func mustPut(t testing.TB, st State, users ...*User) *State {
	t.Helper()
	for _, u := range users {
		var err error
		if st, err = st.Apply(Change{ExpectVersion: st.Version(), Put: u}); err != nil {
			t.Fatal(err)
		}
	}
	return &st
}

func rfcState(t testing.TB) *State {
	salt, _ := base64.StdEncoding.DecodeString("W22ZaJ0SNY7soEsUEjb6gQ==")
	p, _ := Password{Mechanism: SHA256, Iterations: 4096, Salt: string(salt)}.withText("pencil")
	return mustPut(t, Enforcing(Secret{1}), &User{Name: "user", Passwords: []Password{p}})
}

func withPassword(name, text string, m Mechanism) *User {
	p, _ := NewPassword(m, text, [32]byte{0x80, byte(len(name))})
	return &User{Name: name, Passwords: []Password{p}}
}

func TestSCRAMAcceptsOnlyTheRightProofForItsChallenge(t *testing.T) {
	st := rfcState(t)
	e, err := st.StartSCRAM(SHA256, rfcFirst, rfcNonce)
	if err != nil {
		t.Fatal(err)
	}
	proof, reply := e.Finish(rfcFinal)
	if c, err := st.Identify(proof, nil, 1); c.Name() != "user" ||
		reply != "v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=" {
		t.Errorf("got %q, %q, %v; want Name user and reply v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=",
			c.Name(), reply, err)
	}
	for name, attempt := range map[string][3]string{
		"replay":         {rfcFirst, "another", rfcFinal},
		"wrong proof":    {rfcFirst, rfcNonce, strings.Replace(rfcFinal, "p=d", "p=e", 1)},
		"short proof":    {rfcFirst, rfcNonce, rfcFinal[:len(rfcFinal)-4]},
		"changed header": {"y" + rfcFirst[1:], rfcNonce, rfcFinal},
		"unknown user":   {strings.Replace(rfcFirst, "user", "other", 1), rfcNonce, rfcFinal},
	} {
		e, _ := st.StartSCRAM(SHA256, attempt[0], attempt[1])
		proof, reply := e.Finish(attempt[2])
		if _, err := st.Identify(proof, nil, 1); !errors.Is(err, errWrongPassword) || reply != "" {
			t.Errorf("%s: got %q, %v; want errWrongPassword and no reply", name, reply, err)
		}
	}
	for _, first := range []string{
		"", "n,,n=user", "n,,n=user,r=", "p=tls-unique,,n=user,r=a", "n,,m=x,n=user,r=a",
		rfcFirst + strings.Repeat("a", maxFirstMessage),
	} {
		if _, err := st.StartSCRAM(SHA256, first, rfcNonce); !errors.Is(err, errMalformedSCRAM) {
			t.Errorf("%.40q: got %v, want errMalformedSCRAM", first, err)
		}
	}
}

func FuzzSCRAM(f *testing.F) {
	st := rfcState(f)
	f.Add(rfcFirst, rfcFinal)
	f.Fuzz(func(t *testing.T, first, final string) {
		if e, err := st.StartSCRAM(SHA256, first, "fresh"); err == nil {
			if proof, reply := e.Finish(final); reply != "" || !proof.IsWrongPassword() {
				t.Error("signed in without the password")
			}
		}
	})
}

func TestUnknownUserGetsAChallengeLikeTheOthers(t *testing.T) {
	challenge := func(st *State, name string) string {
		e, _ := st.StartSCRAM(SHA512, "n,,n="+name+",r=a", "b")
		parts := strings.Split(e.Challenge, ",")
		salt, _ := base64.StdEncoding.DecodeString(parts[1][2:])
		return parts[2] + " " + string(salt)
	}
	st := mustPut(t, Enforcing(Secret{1}), withPassword("a", "x", SHA512))
	for _, name := range []string{"a", "unknown"} {
		if got := challenge(st, name); !regexp.MustCompile(`^i=4096 [0-9a-z]{24,26}$`).MatchString(got) {
			t.Errorf("%s: got %q, want 4096 iterations and a salt like Kafka's", name, got)
		}
	}
	restored, _ := StateOf(st.Record())
	if got := challenge(st, "b"); got != challenge(&restored, "b") || got == challenge(st, "c") ||
		got == challenge(new(Enforcing(Secret{2})), "b") {
		t.Error("a decoy must depend on the name and the cluster's secret, and on nothing else")
	}
	other, _ := Password{Mechanism: SHA512, Iterations: 8192, Salt: strings.Repeat("\xff", 40)}.withText("x")
	st = mustPut(t, *st, &User{Name: "a", Passwords: []Password{other}})
	if got := challenge(st, "unknown"); !strings.HasPrefix(got, "i=8192 ") || len(got) != len(challenge(st, "a")) {
		t.Errorf("got %q, want 8192 iterations, and the length of a real challenge", got)
	}
}

func TestPasswordEndsWhenItChanges(t *testing.T) {
	inv.Covers(t, "INV-O3")
	old := withPassword("app", "old", SHA512)
	st := mustPut(t, Enforcing(Secret{1}), old, withPassword("other", "other's", SHA256))
	for _, attempt := range [][2]string{{"app", "other's"}, {"app", ""}, {"App", "old"}, {"unknown", "old"}} {
		if _, err := st.Identify(st.ProvePassword(attempt[0], attempt[1]), nil, 1); !errors.Is(err, errWrongPassword) {
			t.Errorf("%q: got %v, want errWrongPassword", attempt, err)
		}
	}
	proof := st.ProvePassword("app", "old")
	granted := &User{Name: "app", Passwords: old.Passwords, Grants: Grants{{Action: View}}}
	if c, err := mustPut(t, *st, granted).Identify(proof, nil, 1); err != nil || len(c.Grants()) != 1 {
		t.Errorf("after a new grant: %v, %v", c.Grants(), err)
	}
	deleted, _ := st.Apply(Change{ExpectVersion: st.Version(), Delete: "app"})
	for name, next := range map[string]*State{
		"changed": mustPut(t, *st, withPassword("app", "new", SHA512)), "removed": mustPut(t, *st, &User{Name: "app"}),
		"deleted": &deleted,
	} {
		if _, err := next.Identify(proof, nil, 1); !errors.Is(err, storage.ErrUnavailable) {
			t.Errorf("%s: got %v, want ErrUnavailable", name, err)
		}
		if u := next.User("app"); u != nil && u.Keeps(old) {
			t.Errorf("%s: it is not a revocation", name)
		}
	}
	if text := fmt.Sprintf("%v %+v %s", old, old, old.Passwords); strings.Contains(text, old.Passwords[0].Salt) {
		t.Errorf("a user prints its verifier: %s", text)
	}
}

func TestPlainPasswordIsToldFromKeysAndTokens(t *testing.T) {
	key, hash := testKey(1)
	jwt := func(header string) string { return base64.RawURLEncoding.EncodeToString([]byte(header)) + ".e30.x" }
	for text, want := range map[string]bool{
		key: true, " " + key + "\n": true, key[:20]: true, hash.String(): true, "mlt_x": true,
		jwt(`{"alg":"RS256"}`): true, jwt("{\n  \"alg\": \"RS256\"\n}"): true,
		"secret": false, "my.long.password": false, "eyJ.a.b": false, jwt("1"): false, "sha256:x": false,
	} {
		if IsBearer(text) != want {
			t.Errorf("%q: want %t", text, want)
		}
	}
}

func TestUserNamesOfKafkaAreValid(t *testing.T) {
	for name, want := range map[string]bool{
		"Ann@example.net": true, "_svc": true, "$ConnectionString": true, `CORP\app`: true, "CN=a b,O=c": true,
		"-a": false, "../a": false, "*": false, " a": false, "a ": false, "a\n": false, "a\x00b": false, "é": false,
		strings.Repeat("a", MaxUserName+1): false,
	} {
		if err := (&User{Name: name}).Validate(); (err == nil) != want {
			t.Errorf("%q: got %v, want success: %t", name, err, want)
		}
	}
}

func TestSubjectsAreWrittenAsKafkaPrincipals(t *testing.T) {
	of := func(value any, oid ...int) pkix.AttributeTypeAndValue {
		return pkix.AttributeTypeAndValue{Type: oid, Value: value}
	}
	cn := func(text string) pkix.AttributeTypeAndValue { return of(text, 2, 5, 4, 3) }
	email := of(asn1.RawValue{Tag: asn1.TagIA5String, Bytes: []byte("a@b")}, 1, 2, 840, 113549, 1, 9, 1)
	dc := of("net", 0, 9, 2342, 19200300, 100, 1, 25)
	for want, names := range map[string]pkix.RDNSequence{
		"CN=app,O=Acme Inc.,DC=net":             {{dc}, {of("Acme Inc.", 2, 5, 4, 10)}, {cn("app")}},
		"DC=net,CN=app":                         {{cn("app")}, {dc}},
		`CN=app\,DC\=net`:                       {{cn("app,DC=net")}},
		`CN=\ \#é\\\ `:                          {{cn(` #é\ `)}},
		"CN=a+DC=net":                           {{cn("a"), dc}},
		"1.2.840.113549.1.9.1=#1603614062,CN=a": {{cn("a")}, {email}},
		"2.5.4.3=#0c02610a":                     {{cn("a\n")}},
	} {
		der, _ := asn1.Marshal(names)
		if p, err := ProveCertificate(der, 1); err != nil || p.Subject != want || validateSubject(want) != nil {
			t.Errorf("got %+v, %v; want %s: %v", p, err, want, validateSubject(want))
		}
	}
	for _, subject := range []string{"", "app", "User:CN=a", "CN=a, O=b", "CN = a", "cn=a", "/CN=a", "CN=a,", "CN=a "} {
		if validateSubject(subject) == nil {
			t.Errorf("%q is valid, but no certificate has it", subject)
		}
	}
}
