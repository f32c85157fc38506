// Package userbackup encodes the backup of a cluster's users, so that only the holder of one of its
// admin keys can read or write it (INV-A5). tiering/manifest/FORMAT.md describes the object.
//
// The users are sealed with AES-256-GCM under a random key, which is in turn sealed once for each
// admin key. The package does no I/O, and has no state.
package userbackup

import (
	"bytes"
	"crypto/aes"
	"crypto/cipher"
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"math"
	"slices"

	"google.golang.org/protobuf/proto"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/storage"
)

const (
	magic = "MLUSERS1"
	// The header has the magic, the time, the number of keys, and their IDs.
	fixedHeaderBytes = len(magic) + 8 + 1
	keyIDBytes       = 4
	keyBytes         = 32
	// slotBytes is the size of a sealed key, with its nonce and its tag.
	slotBytes = 12 + keyBytes + 16
)

// MaxBytes limits an object. It leaves room for the encoding of the largest access state.
const MaxBytes = 2 * access.MaxStateBytes

// ErrWrongKey means that a key opens nothing. The object may also be damaged or forged.
var ErrWrongKey = errors.New("the key does not open the backup")

// Users is the content of a backup.
type Users struct {
	Time   storage.Time
	Level  storage.Level // of the cluster
	Access access.State  // the backup lacks its token secret
}

// Key returns the object key of a cluster's backup.
func Key(c storage.ClusterID) string { return c.String() + "/USERS" }

// Seal encodes a cluster's users for 1 to 255 keys.
func Seal(cluster storage.ClusterID, u Users, keys []access.SealingKey) ([]byte, error) {
	record := u.Access.Record()
	if record == nil || len(keys) == 0 || len(keys) > math.MaxUint8 {
		return nil, fmt.Errorf("seal the users: no users, or %d keys: %w", len(keys), storage.ErrInvalid)
	}
	record.Secret, record.Revocations = nil, nil // the tokens of a lost cluster end with it
	plain, err := proto.Marshal(&intrav1.UsersBackup{Level: uint32(u.Level), Access: record})
	if err != nil {
		return nil, fmt.Errorf("seal the users: %w", err)
	}
	header := append(binary.BigEndian.AppendUint64([]byte(magic), uint64(u.Time)), byte(len(keys)))
	for _, k := range keys {
		header = append(header, k.Admin[:keyIDBytes]...)
	}
	var dataKey [keyBytes]byte
	_, _ = rand.Read(dataKey[:]) // it never fails
	body := newCipher(dataKey).Seal(nil, nil, plain, bindBody(cluster, header))
	file, bound := slices.Clone(header), bindSlot(cluster, header, body)
	for _, k := range keys {
		file = newCipher(k.Key).Seal(file, nil, dataKey[:], bound)
	}
	return append(file, body...), nil
}

// bindBody returns the additional data of the body.
func bindBody(cluster storage.ClusterID, header []byte) []byte {
	return slices.Concat(cluster[:], header)
}

// bindSlot returns the additional data of a sealed key. It covers the body, because the holder of
// one admin key learns the data key, and could otherwise replace the body for all other keys.
func bindSlot(cluster storage.ClusterID, header, body []byte) []byte {
	sum := sha256.Sum256(body)
	return slices.Concat(cluster[:], header, sum[:])
}

func newCipher(key [keyBytes]byte) cipher.AEAD {
	block, err := aes.NewCipher(key[:])
	if err != nil {
		panic(err) // only for another key size
	}
	aead, err := cipher.NewGCMWithRandomNonce(block)
	if err != nil {
		panic(err) // only for another cipher
	}
	return aead
}

// Backup is an object that has been split into its parts, and is not authenticated yet.
type Backup struct{ header, slots, body []byte }

// Parse splits an object. Errors: storage.ErrCorrupt, storage.ErrNewerFormat.
func Parse(file []byte) (Backup, error) {
	if len(file) < fixedHeaderBytes || !bytes.HasPrefix(file, []byte(magic[:len(magic)-1])) {
		return Backup{}, storage.ErrCorrupt
	}
	if !bytes.HasPrefix(file, []byte(magic)) {
		return Backup{}, storage.ErrNewerFormat
	}
	keys := int(file[fixedHeaderBytes-1])
	slotsAt := fixedHeaderBytes + keys*keyIDBytes
	bodyAt := slotsAt + keys*slotBytes
	if keys == 0 || len(file) < bodyAt {
		return Backup{}, storage.ErrCorrupt
	}
	return Backup{file[:slotsAt], file[slotsAt:bodyAt], file[bodyAt:]}, nil
}

// KeyIDs returns the IDs of the admin keys for which the backup claims to be sealed.
func (b Backup) KeyIDs() (ids []string) {
	for id := range slices.Chunk(b.header[fixedHeaderBytes:], keyIDBytes) {
		ids = append(ids, hex.EncodeToString(id))
	}
	return ids
}

// Open authenticates and decodes the backup of a cluster. Errors: ErrWrongKey, storage.ErrCorrupt,
// storage.ErrNewerFormat.
func (b Backup) Open(cluster storage.ClusterID, key [keyBytes]byte) (Users, error) {
	opener, bound := newCipher(key), bindSlot(cluster, b.header, b.body)
	for slot := range slices.Chunk(b.slots, slotBytes) {
		if dataKey, err := opener.Open(nil, nil, slot, bound); err == nil {
			return b.openBody(cluster, [keyBytes]byte(dataKey))
		}
	}
	return Users{}, ErrWrongKey
}

func (b Backup) openBody(cluster storage.ClusterID, dataKey [keyBytes]byte) (Users, error) {
	var content intrav1.UsersBackup
	plain, err := newCipher(dataKey).Open(nil, nil, b.body, bindBody(cluster, b.header))
	if err != nil || proto.Unmarshal(plain, &content) != nil {
		return Users{}, storage.ErrCorrupt
	}
	u := Users{
		Time: storage.Time(binary.BigEndian.Uint64(b.header[len(magic):])), Level: storage.Level(content.GetLevel()),
	}
	if u.Level > storage.CurrentLevel { // an unknown field could limit a user's rights
		return Users{}, storage.ErrNewerFormat
	}
	u.Access, err = access.StateOf(content.GetAccess())
	return u, err
}
