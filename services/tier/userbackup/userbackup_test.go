package userbackup

import (
	"bytes"
	"errors"
	"os"
	"slices"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/storage"
)

var cluster = storage.ClusterID{1}

// keyOf derives a sealing key as a broker does, so that the frozen object also covers that.
func keyOf(n byte) access.SealingKey {
	text := access.NewKey([32]byte{n})
	hash, _ := access.HashKey(text)
	return access.SealingKey{Admin: hash, Key: access.NewAdminSecret(text).DeriveSealingKey(cluster)}
}

// newUsers returns the content of testdata/level23.users, and must not change.
func newUsers(t testing.TB) Users {
	password, err := access.NewPassword(access.SHA256, "the password", [32]byte{3})
	if err != nil {
		t.Fatal(err)
	}
	st, err := new(access.Enforcing(access.Secret{4})).Apply(access.Change{
		ExpectVersion: 1,
		Put: &access.User{
			Name: "orders-service", Keys: []access.Key{{Hash: keyOf(9).Admin, Expires: 9}},
			Passwords: []access.Password{password}, Certificates: []string{"CN=orders"},
			Claims: []string{"groups=orders"}, Grants: access.Grants{{Action: access.Read, Name: "payments"}},
			Limits: access.Limits{WriteRate: 5},
		},
		CreateACLs: []access.ACL{
			{Principal: "User:*", Resource: access.ResourceTopic, Name: "news", Operation: access.OpRead},
			{Principal: "User:*", Resource: access.ResourceTopic, Name: "wages", Operation: access.OpRead, Deny: true},
		},
	})
	if err != nil {
		t.Fatal(err)
	}
	return Users{Time: 1_800_000_000e9, Level: 23, Access: st}
}

// seal seals for keyOf(1) and keyOf(2).
func seal(t testing.TB, u Users) []byte {
	t.Helper()
	file, err := Seal(cluster, u, []access.SealingKey{keyOf(1), keyOf(2)})
	if err != nil {
		t.Fatal(err)
	}
	return file
}

func parseAndOpen(file []byte, c storage.ClusterID, k access.SealingKey) (Users, error) {
	b, err := Parse(file)
	if err != nil {
		return Users{}, err
	}
	return b.Open(c, k.Key)
}

func readFrozen(t testing.TB) []byte {
	file, err := os.ReadFile("testdata/level23.users")
	if err != nil {
		t.Fatal(err)
	}
	return file
}

func requireOpens(t *testing.T, file []byte) {
	t.Helper()
	want := newUsers(t)
	record := want.Access.Record()
	record.Secret = nil
	for _, k := range []access.SealingKey{keyOf(1), keyOf(2)} {
		got, err := parseAndOpen(file, cluster, k)
		if err != nil || got.Time != want.Time || got.Level != want.Level || !proto.Equal(got.Access.Record(), record) {
			t.Errorf("got time %d, level %d and %v, %v; want %d, %d and %v",
				got.Time, got.Level, got.Access.Record(), err, want.Time, want.Level, record)
		}
	}
	b, err := Parse(file)
	if want := []string{keyOf(1).Admin.ID(), keyOf(2).Admin.ID()}; err != nil || !slices.Equal(b.KeyIDs(), want) {
		t.Errorf("got %v, %v; want the keys %v", b, err, want)
	}
}

func TestEachKeyOpensEverythingButTheTokenSecret(t *testing.T) {
	inv.Covers(t, "INV-A5")
	requireOpens(t, seal(t, newUsers(t)))
}

func TestFrozenBackupKeepsOpening(t *testing.T) { requireOpens(t, readFrozen(t)) }

func TestBackupRevealsNothingAndNeverRepeats(t *testing.T) {
	inv.Covers(t, "INV-A5")
	users := newUsers(t)
	file, u, k := seal(t, users), users.Access.Users("")[0], keyOf(1)
	for i, text := range []string{
		u.Name, u.Certificates[0], u.Claims[0], u.Grants[0].Name, string(u.Keys[0].Hash[:]), string(k.Key[:]),
		u.Passwords[0].StoredKey, u.Passwords[0].ServerKey,
	} {
		if bytes.Contains(file, []byte(text)) {
			t.Errorf("value %d is readable", i)
		}
	}
	first, _ := Parse(file)
	second, _ := Parse(seal(t, users))
	if openDataKey(t, first, k) == openDataKey(t, second, k) {
		t.Error("two backups have the same data key, so a removed admin key opens the later one")
	}
}

func TestAnotherKeyOrClusterOpensNothing(t *testing.T) {
	inv.Covers(t, "INV-A5")
	file := seal(t, newUsers(t))
	for _, k := range []access.SealingKey{keyOf(3), {}, {Key: keyOf(1).Admin}} {
		if _, err := parseAndOpen(file, cluster, k); !errors.Is(err, ErrWrongKey) {
			t.Errorf("key %x: got %v, want ErrWrongKey", k.Key, err)
		}
	}
	if _, err := parseAndOpen(file, storage.ClusterID{2}, keyOf(1)); !errors.Is(err, ErrWrongKey) {
		t.Errorf("another cluster: got %v, want ErrWrongKey", err)
	}
}

func TestEveryChangedOrMissingByteIsRefused(t *testing.T) {
	inv.Covers(t, "INV-A5")
	file, k := seal(t, newUsers(t)), keyOf(1)
	b, _ := Parse(file)
	for i := range file {
		if _, err := parseAndOpen(file[:i], cluster, k); err == nil {
			t.Errorf("the first %d bytes are accepted", i)
		}
		// The slot of another key does not affect what this key opens.
		isOthersSlot := i >= len(b.header)+slotBytes && i < len(b.header)+2*slotBytes
		for bit := range 8 {
			changed := slices.Clone(file)
			changed[i] ^= 1 << bit
			if _, err := parseAndOpen(changed, cluster, k); (err == nil) != isOthersSlot {
				t.Fatalf("bit %d of byte %d: got %v, want an error: %t", bit, i, err, !isOthersSlot)
			}
		}
	}
	if _, err := parseAndOpen(append(file, 0), cluster, k); err == nil {
		t.Error("a further byte is accepted")
	}
}

// openDataKey opens the first slot.
func openDataKey(t *testing.T, b Backup, k access.SealingKey) [keyBytes]byte {
	t.Helper()
	dataKey, err := newCipher(k.Key).Open(nil, nil, b.slots[:slotBytes], bindSlot(cluster, b.header, b.body))
	if err != nil {
		t.Fatal(err)
	}
	return [keyBytes]byte(dataKey)
}

func TestHolderOfOneKeyCannotReplaceTheBodyForAnother(t *testing.T) {
	inv.Covers(t, "INV-A5")
	b, _ := Parse(seal(t, newUsers(t)))
	body := newCipher(openDataKey(t, b, keyOf(1))).Seal(nil, nil, nil, bindBody(cluster, b.header))
	if _, err := parseAndOpen(slices.Concat(b.header, b.slots, body), cluster, keyOf(2)); !errors.Is(err, ErrWrongKey) {
		t.Errorf("got %v, want ErrWrongKey", err)
	}
}

func TestBackupOfANewerVersionIsRefused(t *testing.T) {
	users := newUsers(t)
	newMagic := seal(t, users)
	newMagic[len(magic)-1]++
	users.Level = storage.CurrentLevel + 1
	for _, file := range [][]byte{newMagic, seal(t, users)} {
		if _, err := parseAndOpen(file, cluster, keyOf(1)); !errors.Is(err, storage.ErrNewerFormat) {
			t.Errorf("got %v, want ErrNewerFormat", err)
		}
	}
}

func TestSealNeedsBetween1And255Keys(t *testing.T) {
	for _, n := range []int{0, 256} {
		if _, err := Seal(cluster, newUsers(t), make([]access.SealingKey, n)); !errors.Is(err, storage.ErrInvalid) {
			t.Errorf("%d keys: got %v, want ErrInvalid", n, err)
		}
	}
}

// Without the key, a fuzzer can reach no content but the one that it was given.
func FuzzOpen(f *testing.F) {
	frozen, k := readFrozen(f), keyOf(1)
	original, _ := Parse(frozen)
	for _, seed := range [][]byte{frozen, frozen[:fixedHeaderBytes], frozen[:len(frozen)-len(original.body)], nil} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, file []byte) {
		b, err := Parse(file)
		if err != nil {
			return
		}
		if keys := len(b.KeyIDs()); keys == 0 || keys*slotBytes != len(b.slots) {
			t.Fatalf("%d keys have %d bytes of slots", keys, len(b.slots))
		}
		isOriginal := bytes.Equal(b.header, original.header) && bytes.Equal(b.body, original.body)
		if _, err := b.Open(cluster, k.Key); err == nil && !isOriginal {
			t.Fatal("another header or body is accepted")
		}
	})
}
