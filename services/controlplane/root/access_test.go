package root

import (
	"errors"
	"strings"
	"testing"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/storage"
)

func goldenAccessCommands() []Command {
	found := founding(2)
	found.Level, found.AccessSecret = 6, access.Secret{1}
	shop := &access.User{
		Name: "shop", Claims: []string{"groups=shop"}, Keys: []access.Key{{Hash: access.KeyHash{2}, Expires: 9}},
		Limits: access.Limits{WriteRate: 1, ReadRate: 2, OpenCalls: 3},
		Grants: access.Grants{
			{Action: access.View}, {Action: access.Write, Name: "shop.*"}, {Action: access.Read, Name: "a"},
			{Action: access.Consume, Name: "a", Group: "*"}, {Action: access.Manage, Name: "*"},
			{Action: access.Policy, Name: "week"}, {Action: access.Operate}, {Action: access.Admin},
		},
	}
	commands := []Command{found}
	for _, c := range []access.Change{
		{ExpectVersion: 1, Put: shop},
		{ExpectVersion: 1, Put: shop},
		{ExpectVersion: 2, Put: &access.User{Name: "thief", Keys: shop.Keys}},
		{ExpectVersion: 2, Put: &access.User{Name: "../x"}},
		{ExpectVersion: 2, Put: &access.User{Name: "gone"}},
		{ExpectVersion: 3, Delete: "gone"},
		{ExpectVersion: 4, Mode: access.Enforce + 1},
		{ExpectVersion: 4, Mode: access.Audit, Secret: access.Secret{3}},
	} {
		commands = append(commands, &ChangeAccess{c})
	}
	return commands
}

// A version without access control must stop, instead of serving the cluster as if it were open.
func TestOlderVersionsRefuseAccessCommands(t *testing.T) {
	for _, c := range goldenAccessCommands() {
		entry, err := Encode(c)
		if err != nil {
			t.Fatal(err)
		}
		if _, err := New(storage.LevelAccessControl - 1).Apply(entry); !errors.Is(err, storage.ErrNewerFormat) {
			t.Errorf("%T: got %v, want ErrNewerFormat", c, err)
		}
	}
}

func putConditions(version uint64, conditions ...string) Command {
	return &ChangeAccess{
		Change: access.Change{ExpectVersion: version, Put: &access.User{Name: "ci", Claims: conditions}},
	}
}

func goldenConditionCommands() []Command {
	found := founding(2)
	found.Level, found.AccessSecret = 7, access.Secret{1}
	return []Command{found, putConditions(1, "a == b || c == d"), putConditions(1, "a=b && c=d", "a == b && c == d")}
}

func goldenRangeLimitCommands() []Command {
	limited := &access.User{Name: "shop", Limits: access.Limits{Ranges: 512}}
	return []Command{goldenConditionCommands()[0], &ChangeAccess{Change: access.Change{ExpectVersion: 1, Put: limited}}}
}

func goldenGroupGrantCommands() []Command {
	member := &access.User{Name: "shop", Grants: access.Grants{{Action: access.Group, Name: "_shop*"}}}
	return []Command{goldenConditionCommands()[0], &ChangeAccess{Change: access.Change{ExpectVersion: 1, Put: member}}}
}

func goldenCredentialCommands() []Command {
	found := founding(2)
	found.Level, found.AccessSecret = 18, access.Secret{1}
	password := func(m access.Mechanism, iterations uint32, size int) access.Password {
		return access.Password{
			Mechanism: m, Iterations: iterations, Salt: "salt",
			StoredKey: strings.Repeat("k", size), ServerKey: strings.Repeat("s", size),
		}
	}
	commands := []Command{found}
	for i, u := range []*access.User{
		{Name: "$svc/a, b"},
		{Name: "app", Passwords: []access.Password{password(2, 16384, 64), password(1, 4096, 32)}},
		{Name: "etl", Certificates: []string{`CN=etl\, eu,DC=acme`, "1.2.840.113549.1.9.1=#160161+UID=7"}},
		// These are refused.
		{Name: "thief", Certificates: []string{`CN=etl\, eu,DC=acme`}},
		{Name: "spaces", Certificates: []string{"CN=a, O=b"}},
		{Name: "weak", Passwords: []access.Password{password(1, 4095, 32)}},
		{Name: "slow", Passwords: []access.Password{password(1, 16385, 32)}},
	} {
		commands = append(commands, &ChangeAccess{access.Change{ExpectVersion: min(uint64(i+1), 4), Put: u}})
	}
	return commands
}

func goldenACLCommands() []Command {
	found := founding(2)
	found.Level, found.AccessSecret = 22, access.Secret{1}
	read := access.ACL{Principal: "User:app", Resource: access.ResourceTopic, Name: "t", Operation: access.OpRead}
	all := access.ACL{
		Principal: "User:CN=etl", Resource: access.ResourceGroup, Prefixed: true, Name: "etl-", Operation: access.OpAll,
	}
	everyone, deny := read, read
	everyone.Principal, deny.Deny = "User:*", true
	return []Command{
		found,
		&ChangeAccess{access.Change{ExpectVersion: 1, CreateACLs: []access.ACL{read, all}}},
		&ChangeAccess{access.Change{ExpectVersion: 2, CreateACLs: []access.ACL{everyone}}},
		&ChangeAccess{access.Change{ExpectVersion: 3, CreateACLs: []access.ACL{deny}}},
		&ChangeAccess{access.Change{ExpectVersion: 4, Delete: "app", DeleteACLs: []access.ACL{read}}},
	}
}
