# Publishes a version tag. ci.yml calls this once the tests have passed, and provides the packages.
name: Release

on: workflow_call

jobs:
  publish:
    runs-on: ubuntu-24.04  # has Docker, gh and Helm
    timeout-minutes: 60
    concurrency: release-${{ github.ref_name }}
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          name: packages
          path: dist
      - name: Name the image and the chart
        # A registry accepts only lower case. The chart expects a tag without the `v`.
        run: |
          echo "IMAGE=ghcr.io/${GITHUB_REPOSITORY,,}" >> "$GITHUB_ENV"
          echo "CHARTS=oci://ghcr.io/${GITHUB_REPOSITORY,,}/charts" >> "$GITHUB_ENV"
          echo "VERSION=${GITHUB_REF_NAME#v}" >> "$GITHUB_ENV"
      - name: Package the chart, with that image as its default
        run: |
          sed -i "s|^  repository: [^ ]*|  repository: $IMAGE|" deploy/helm/values.yaml
          helm lint --strict deploy/helm
          helm package deploy/helm --destination dist
          helm template cute dist/*-"$VERSION".tgz | grep -F "$IMAGE:$VERSION"

      - uses: docker/setup-qemu-action@v3
      - uses: docker/setup-buildx-action@v3
      - uses: docker/login-action@v3
        with:
          registry: ghcr.io
          username: ${{ github.actor }}
          password: ${{ github.token }}
      - name: Push the image, unless an earlier attempt did
        # There is no tag `latest`: nodes must not change their version when they restart.
        run: |
          docker buildx imagetools inspect "$IMAGE:$VERSION" ||
            docker buildx build --push --file deploy/docker/Dockerfile --tag "$IMAGE:$VERSION" \
              --platform linux/amd64,linux/arm64 \
              --label "org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" \
              --label "org.opencontainers.image.revision=$GITHUB_SHA" .
      - name: Check that the pushed image runs, and is from this commit
        run: |
          for platform in linux/arm64 linux/amd64; do
            docker run --rm --pull always --platform $platform "$IMAGE:$VERSION" --version | grep -F "$VERSION"
          done
          docker image inspect "$IMAGE:$VERSION" | grep -F "$GITHUB_SHA"
      - name: Push the chart, unless an earlier attempt did
        env:
          TOKEN: ${{ github.token }}
        run: |
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$TOKEN"
          helm show chart "$CHARTS/cute-logger" --version "$VERSION" ||
            helm push "dist/cute-logger-$VERSION.tgz" "$CHARTS"
          helm template cute "$CHARTS/cute-logger" --version "$VERSION" | grep -F "$IMAGE:$VERSION"
      - name: Check that both can be pulled without a login
        if: ${{ !github.event.repository.private }}
        run: |
          helm registry logout ghcr.io
          docker logout ghcr.io
          if ! docker buildx imagetools inspect "$IMAGE:$VERSION" ||
            ! helm show chart "$CHARTS/cute-logger" --version "$VERSION"; then
            echo "::error::A new package can be private. Make the image and the chart public, and run this job again."
            exit 1
          fi

      - name: Attach the packages and the chart, and publish the release
        # An immutable release accepts files only while it is a draft.
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          gh release view "$GITHUB_REF_NAME" ||
            gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "$VERSION" \
              --notes "The image is $IMAGE:$VERSION, and the chart $CHARTS/cute-logger. With a clone's chart, pass --set image.repository=$IMAGE. CHANGELOG.md lists the changes."
          gh release upload "$GITHUB_REF_NAME" --clobber dist/*
          gh release edit "$GITHUB_REF_NAME" --draft=false
