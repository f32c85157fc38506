package main

import (
	"strings"
	"testing"

	"github.com/rogpeppe/go-internal/testscript"

	"github.com/malachilog/malachi/tiering/objectstore/objecttest"
)

func TestMinIOIsHealthyWithAccessControl(t *testing.T) {
	minio := objecttest.StartMinIO(t)
	for driver, url := range map[string]string{
		"s3":    minio.BucketURL(t),
		"minio": "minio" + strings.TrimPrefix(minio.URL, "http") + "/" + minio.Bucket(t) + "/logs?tls=false",
	} {
		t.Run(driver, func(t *testing.T) {
			testscript.Run(t, testscript.Params{
				Files: []string{"testdata/clouds/minio.txt"},
				Setup: func(e *testscript.Env) error {
					e.Vars = append(e.Vars, "HOME="+e.WorkDir, "BUCKET="+url, "AWS_EC2_METADATA_DISABLED=true",
						"AWS_ACCESS_KEY_ID="+minio.Access, "AWS_SECRET_ACCESS_KEY="+minio.Secret)
					return nil
				},
				Cmds: map[string]func(*testscript.TestScript, bool, []string){
					"code": cmdCode, "ready": cmdReady, "grab": cmdGrab,
				},
			})
		})
	}
}
