package route

import "testing"

func TestServiceConfigMerge(t *testing.T) {
	t.Parallel()
	got, err := ServiceConfig(
		`{"methodConfig": [{"name": [{}], "timeout": "1s"}], "healthCheckConfig": {"serviceName": "x"}}`,
	)
	const want = `{"healthCheckConfig":{"serviceName":"x"},"loadBalancingConfig":[{"understudy":{}}],` +
		`"methodConfig":[{"name":[{}],"timeout":"1s"},{"name":[{"service":"understudy.v1.Connection"}]}]}`
	if err != nil || got != want {
		t.Errorf("ServiceConfig = %s, %v; want %s", got, err, want)
	}
}
