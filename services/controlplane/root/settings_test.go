package root

import (
	"encoding/hex"
	"slices"
	"testing"

	"google.golang.org/protobuf/proto"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

func TestTableHasEveryPolicyFieldOfTheProtos(t *testing.T) {
	for message, others := range map[proto.Message][]string{
		&v1.PolicySettings{}: nil,
		&intrav1.UpdatePolicy{}: {
			"nonce", "expect_version", "name", "create", "time", "confirmed", "unset", "holds_all", "implies_max_age", "implies_max_bytes",
		},
	} {
		want := slices.Sorted(slices.Values(append(SettingNames(), others...)))
		var got []string
		descriptor := message.ProtoReflect().Descriptor()
		for i := range descriptor.Fields().Len() {
			got = append(got, string(descriptor.Fields().Get(i).Name()))
		}
		slices.Sort(got)
		if !slices.Equal(got, want) {
			t.Errorf("%s and Settings differ:\n%v\n%v", descriptor.FullName(), got, want)
		}
	}
}

// The command sets every setting of version 0.3.0. Never change its bytes.
func TestReleasedSettingsEncodeIdentically(t *testing.T) {
	const released = "0804627b0a1007020000000000000000000000000000180120012802320038014001488080045080b09dc2df015a0170" +
		"72007a061080808080048001008a010873333a2f2f622f7092010b5354414e444152445f494198018094ebdc03a20100aa01020801" +
		"b2010410808040ba010310e807c00108ca01071080c0e285e368"
	s := settingsUpTo(6)
	s.LocalRetentionMaxBytes.On = false
	b := encodeAt(t, 4, &UpdatePolicy{Name: "p", Nonce: nonce(2), Change: s})
	if got := hex.EncodeToString(b); got != released {
		t.Errorf("\n got %s\nwant %s", got, released)
	}
}
