package rpc

import (
	"net/http"
	"testing"

	"github.com/malachilog/malachi/storage"
)

func TestConflictIsNoServerError(t *testing.T) {
	for _, err := range []error{storage.ErrConflict, storage.ErrPolicyUnresolved, storage.ErrTopicExists} {
		if got := ChooseHTTPStatus(http.Header{}, err); got != http.StatusConflict {
			t.Errorf("%v: got status %d, want 409", err, got)
		}
	}
}
