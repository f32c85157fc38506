package users

import (
	"testing"

	"google.golang.org/protobuf/encoding/protowire"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	_ "github.com/malachilog/malachi/internal/testutil/testenv" // shared test set-up
)

func TestGrantsOfANewerVersionAreNotLost(t *testing.T) {
	u := &v1.User{Grants: &v1.Grants{Read: []string{"a"}}}
	if err := checkKnownFields(u); err != nil {
		t.Fatal(err)
	}
	u.Grants.ProtoReflect().SetUnknown(protowire.AppendString(protowire.AppendTag(nil, 99, protowire.BytesType), "b"))
	err := editUser(u, func(u *v1.User) error {
		u.Grants = &v1.Grants{}
		return nil
	})
	if err != nil || len(u.GetGrants().ProtoReflect().GetUnknown()) == 0 {
		t.Errorf("an edit dropped the grant: %v", err)
	}
	if checkKnownFields(&v1.ListUsersResponse{Users: []*v1.User{u}}) == nil {
		t.Error("an export would drop the grant")
	}
}
