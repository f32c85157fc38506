package provider

import (
	"crypto/hmac"
	"crypto/pbkdf2"
	"crypto/sha256"
	"crypto/sha512"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
)

func TestDocumentedKafkaClientKeepsItsCredentials(t *testing.T) {
	w, s := startEnforcing(t)
	t.Setenv("MALACHI_KEY", s.AdminKey())
	users, example := s.Client(t).Access(), readExample(t, "## Kafka clients")
	stored := func() *v1.User {
		return testcluster.Call(t, users.ListUsers, &v1.ListUsersRequest{Name: "shipping"}).GetUsers()[0]
	}
	wantPassword := func(text string) {
		t.Helper()
		verifiers := stored().GetPasswords().GetScram()
		if len(verifiers) != len(access.Mechanisms()) {
			t.Fatalf("got %d verifiers, want one for each mechanism", len(verifiers))
		}
		for _, v := range verifiers {
			if !isVerifierOf(t, v, text) {
				t.Errorf("%s has another password, want %q", v.GetMechanism(), text)
			}
		}
	}
	w.env = append(w.env, "TF_VAR_shipping_password=\ufefffirst secret\r\n")
	w.apply(example)
	wantPassword("first secret")
	if state, err := os.ReadFile(filepath.Join(w.folder, "terraform.tfstate")); err != nil ||
		strings.Contains(string(state), "secret") {
		t.Errorf("want a state without the password, got %s, %v", state, err)
	}

	w.env = append(w.env, "TF_VAR_shipping_password=second secret")
	w.apply(strings.Replace(example, "O=Acme", "O=Other", 1))
	wantPassword("first secret")
	example = strings.Replace(example, "version = 1", "version = 2", 1)
	w.apply(example)
	wantPassword("second secret")

	drifted := stored()
	drifted.Passwords, drifted.Certificates = &v1.Passwords{}, &v1.Certificates{}
	testcluster.Call(t, users.PutUser, &v1.PutUserRequest{User: drifted})
	testcluster.Call(t, users.ChangeAcls, &v1.ChangeAclsRequest{Delete: drifted.GetAcls()})
	w.wants(w.apply(example), "1 added, 1 changed")
	wantPassword("second secret")

	w.apply(`resource "malachi_user" "shipping" { name = "shipping" }`)
	if u := stored(); u.GetPasswords() != nil || len(u.GetAcls()) > 0 || len(u.GetCertificates().GetSubjects()) != 1 {
		t.Errorf("got %v, want only the certificate, which is now unmanaged", u)
	}
	w.apply("resource \"malachi_user\" \"shipping\" {\n  name = \"shipping\"\n  certificates = []\n}")
	if got := stored().GetCertificates(); got != nil {
		t.Errorf("got %v, want no certificates", got)
	}
}

func TestOutputOfAUserOmitsItsPassword(t *testing.T) {
	w, s := startEnforcing(t)
	t.Setenv("MALACHI_KEY", s.AdminKey())
	shown := w.apply(`
resource "malachi_user" "a" {
  name                = "a"
  password_wo         = "first-secret"
  password_wo_version = 1
}
output "user" { value = malachi_user.a }`)
	shown += w.terraform(0, "show", "-json")
	if strings.Contains(shown, "first-secret") {
		t.Errorf("want no password in:\n%s", shown)
	}
}

// isVerifierOf derives the server key of a password as RFC 5802 specifies.
func isVerifierOf(t *testing.T, v *v1.ScramVerifier, text string) bool {
	hash := sha256.New
	if v.GetMechanism() == v1.ScramMechanism_SCRAM_SHA_512 {
		hash = sha512.New
	}
	salted, err := pbkdf2.Key(hash, text, v.GetSalt(), int(v.GetIterations()), hash().Size())
	if err != nil {
		t.Fatal(err)
	}
	mac := hmac.New(hash, salted)
	mac.Write([]byte("Server Key"))
	return hmac.Equal(mac.Sum(nil), v.GetServerKey())
}

func TestDenyACLIsNeverTakenForAnAllowACL(t *testing.T) {
	w, s := startEnforcing(t)
	t.Setenv("MALACHI_KEY", s.AdminKey())
	users := s.Client(t).Access()
	const config = `resource "malachi_acl" "cards" {
  principal     = "User:*"
  permission    = "DENY"
  operation     = "READ"
  resource_type = "TOPIC"
  resource_name = "cards"
}`
	wantACLs := func(allow, deny int) []*v1.Acl {
		t.Helper()
		got := testcluster.Call(t, users.ListAcls, &v1.ListAclsRequest{AcceptDeny: true})
		if len(got.GetAcls()) != allow || len(got.GetDenyAcls()) != deny {
			t.Fatalf("got %v, want %d ALLOW and %d DENY ACLs", got, allow, deny)
		}
		return got.GetDenyAcls()
	}
	w.apply(config)
	stored := wantACLs(0, 1)
	testcluster.Call(t, users.ChangeAcls, &v1.ChangeAclsRequest{Create: stored, DeleteDeny: stored})
	w.wants(w.apply(config), "1 added")
	w.terraform(0, "state", "rm", "malachi_acl.cards")
	w.terraform(0, "import", "malachi_acl.cards", "DENY|User:*|READ|TOPIC|LITERAL|cards")
	w.plan(0)
	w.apply("")
	wantACLs(1, 0)
}
