package gate

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/base64"
	"net/http"
	"testing"
	"testing/synctest"

	"google.golang.org/protobuf/proto"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	api "github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/core/access"
)

// signAsKeyLimit signs a token of signFeedToken again, with the claim key_limit instead of
// key_scope.
func (w *world) signAsKeyLimit(token string) string {
	raw, err := base64.RawURLEncoding.DecodeString(token[len(access.TokenPrefix):])
	w.want(err, 0)
	claims := &intrav1.TokenClaims{}
	w.want(proto.Unmarshal(raw[:len(raw)-sha256.Size], claims), 0)
	claims.KeyLimit = &intrav1.KeyLimitClaims{Grants: claims.GetKeyScope().GetGrants(), Key: []byte("a")}
	claims.KeyScope = nil
	signed, err := proto.Marshal(claims)
	w.want(err, 0)
	secret := access.Secret{1}
	mac := hmac.New(sha256.New, secret[:])
	mac.Write(signed)
	return access.TokenPrefix + base64.RawURLEncoding.EncodeToString(mac.Sum(signed))
}

func TestTokenOfThePreviousReleaseReadsItsKeyAndNothingElse(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		w.apply(user("u", access.Limits{}, access.Read))
		token := w.signAsKeyLimit(w.signFeedToken(nil))
		_, _, err := w.openFeed(token)
		w.want(err, 0)
		for route, request := range map[string]any{
			api.FetchServiceFetchProcedure:         &v1.FetchRequest{Topic: "t"},
			api.AdminServiceDescribeTopicProcedure: &v1.DescribeTopicRequest{Name: "t"},
		} {
			call := callOf("", route)
			call.Header = http.Header{"Authorization": {"Bearer " + token}}
			_, _, err := w.begin(call, request, 0)
			w.want(err, v1.Reason_PERMISSION_DENIED)
		}
	})
}
