package bucketurl

import (
	"fmt"
	"net/url"
	"regexp"
	"strings"

	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/cloudconfig"
)

const azureHint = "want az://CONTAINER/PREFIX?account=ACCOUNT"

var (
	// azureSecret matches a SAS token or a connection string, in an az: URL or in place of one.
	azureSecret = regexp.MustCompile(`(?i)^(az:.*|[a-z]+=.*|)([?&]sig|\baccount_?key|\bsas_?token)=`)
	// azureAddress matches the ways in which other tools name a container.
	azureAddress = regexp.MustCompile(`^(abfss?:|wasbs?:|azure:|azblob:|https?://[^/?]*\.core\.windows\.net)`)
)

// checkAzureMistakes rejects what users copy from the Azure portal, without quoting it.
func checkAzureMistakes(raw string) error {
	switch {
	case azureSecret.MatchString(raw):
		return fmt.Errorf("bucket url: %w: keys, connection strings and SAS tokens are not accepted, because "+
			"the URL is logged and shown: use an identity, or set AZURE_STORAGE_KEY", objectstore.ErrInvalid)
	case azureAddress.MatchString(raw):
		return fmt.Errorf("bucket url: %w: for Azure Blob Storage, %s", objectstore.ErrInvalid, azureHint)
	}
	return nil
}

func (t *Target) parseAzure(u *url.URL, o *options) {
	t.Prefix = strings.Trim(u.Path, "/")
	t.Azure = &cloudconfig.Azure{
		Container:    u.Host,
		Account:      o.getString("account"),
		Endpoint:     o.getString("endpoint"),
		StorageClass: o.getString("storage_class"),
	}
	if err := t.Azure.Validate(); err != nil {
		o.faults = append(o.faults, err)
	}
}
