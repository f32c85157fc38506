package session

import (
	"testing"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

func TestLevelOfATokenRequestIsReadFromOneOfItsTopics(t *testing.T) {
	for want, request := range map[string]*v1.CreateTokenRequest{
		"chats":  {Keys: &v1.TokenKeys{Read: &v1.KeySet{Topics: []string{"logs.*", "chats"}}}},
		"votes":  {Keys: &v1.TokenKeys{Write: &v1.KeySet{Topics: []string{"votes"}}}},
		"orders": {Grants: &v1.Grants{Read: []string{"orders"}}},
		"":       {Grants: &v1.Grants{Write: []string{"*"}}},
	} {
		if got := findTokenTopic(request); got != want {
			t.Errorf("%v: got %q, want %q", request, got, want)
		}
	}
}
